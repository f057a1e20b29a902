"""The *relatives* of a task: its children, and the messages that it has taken. Pure.

Each has a row of its own, because there may be thousands. `TaskRow.has_relatives` is set before the first is written.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.rows import RELATIVES, log_prefix


class Relation(enum.Enum):
    """The value of a relative's row."""

    CHILD = b"child"
    DETACHED = b"detached"
    """A child that is not cancelled with its parent."""
    TAKEN = b"taken"
    """A message that ends with the task that took it."""


class Relative(NamedTuple):
    """One relative of a task."""

    id: str
    relation: Relation


def add(home: Home, row: TaskRow, relative: Relative) -> str:
    """Record a relative, and return the key of its row. The caller must store `row`."""
    key = log_prefix(row) + RELATIVES + relative.id
    home.put(key, relative.relation.value)
    row.has_relatives = True
    return key


def remove(home: Home, row: TaskRow, relative_id: str) -> None:
    """Forget a relative."""
    home.put(log_prefix(row) + RELATIVES + relative_id, None)


def read_page(home: Home, row: TaskRow, after_id: str = "") -> list[Relative]:
    """Return up to `PAGE_ROWS` of a task's relatives, in the order of their ids."""
    if not row.has_relatives:
        return []
    prefix = log_prefix(row) + RELATIVES
    page = home.scan(prefix, prefix + after_id)
    return [Relative(stored.key.removeprefix(prefix), Relation(stored.value)) for stored in page]
