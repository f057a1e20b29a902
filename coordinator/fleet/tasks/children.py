"""The journal entries in which a task records its child tasks, so that readers and replays can find them."""

from __future__ import annotations

import json
from typing import NamedTuple, Protocol, Self

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key

ENTRY_PREFIX = "ctx.submit "
"""The prefix of the name of a journal entry that records a child task. The child's task name follows it."""
ENTRY_CHARS_MAX = 16 << 10


class JournalEntryLike(Protocol):
    """A journal entry, as stored or as the SDK sees it."""

    @property
    def name(self) -> str: ...

    @property
    def value(self) -> str: ...


class Child(NamedTuple):
    """A child task as recorded in its parent's journal. Together with the parent, it determines the child's id."""

    name: str
    user: str
    key: str
    """The key that distinguishes this child from the parent's other children."""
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
        except InvalidRequest, ValueError, TypeError, AttributeError, RecursionError:
            return None
