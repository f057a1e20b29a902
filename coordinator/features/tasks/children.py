"""The journal entries in which a task records its child tasks, so that readers and replays can find them."""

from __future__ import annotations

import json
from typing import NamedTuple, Protocol, Self

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key

ENTRY_PREFIX = "ctx.submit "
"""The name of a child's entry is this and the task's name."""
ENTRY_CHARS_MAX = 16 << 10


class JournalEntryLike(Protocol):
    """A journal entry, as stored or as the SDK sees it."""

    @property
    def name(self) -> str: ...

    @property
    def value(self) -> str: ...


class Child(NamedTuple):
    """The value of a child's entry. Together with the parent, it determines the child's id."""

    name: str
    user: str
    key: str
    """Unique within the parent."""
    is_detached: bool

    @classmethod
    def of(cls, entry: JournalEntryLike) -> Self | None:
        """Return the child that an entry records, or None. Validates it, because instances are not trusted."""
        if not entry.name.startswith(ENTRY_PREFIX) or len(entry.value) > ENTRY_CHARS_MAX:
            return None
        try:
            child = cls(**json.loads(entry.value))
            for text in (child.name, child.key, child.user or "-"):
                check_key(text)
            return None if child.user.startswith(SYSTEM_PREFIX) or type(child.is_detached) is not bool else child
        except (InvalidRequest, ValueError, TypeError, AttributeError, RecursionError):
            return None
