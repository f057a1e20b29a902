"""The *relatives* of a task: its children, and the messages that it has taken. No I/O.

Each has a row of its own, because there may be thousands. `TaskRow.has_relatives` is set before the first is written.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.owner.store.rows import PAGE_ROWS, RELATIVES, log_prefix
from worker_agent.tasks.owner.store.tenant import Tenant


class Relation(enum.Enum):
    """How a task is related to the parent or taker that lists it. It is stored as the value of the relative's row."""

    CHILD = b"child"
    DETACHED = b"detached"
    """A child that is not cancelled with its parent."""
    TAKEN = b"taken"
    """A message that ends with the task that took it."""


class Relative(NamedTuple):
    """A child of a task, or a queued task (a message) that it has taken with `ctx.take_pending`."""

    id: str
    relation: Relation


def add(tenant: Tenant, row: TaskRow, relative: Relative) -> str:
    """Record a child or taken message of the task in `row`, and return the new key. The caller must store `row`."""
    key = log_prefix(row) + RELATIVES + relative.id
    tenant.put(key, relative.relation.value)
    row.has_relatives = True
    return key


def remove(tenant: Tenant, row: TaskRow, relative_id: str) -> None:
    """Delete the row that links a task to one of its children or taken messages."""
    tenant.put(log_prefix(row) + RELATIVES + relative_id, None)


def read_page(tenant: Tenant, row: TaskRow, after_id: str = "", limit: int = PAGE_ROWS) -> list[Relative]:
    """Return up to `limit` of a task's children and taken messages after `after_id`, ordered by id."""
    if not row.has_relatives:
        return []
    prefix = log_prefix(row) + RELATIVES
    page = tenant.scan(prefix, prefix + after_id, limit)
    return [Relative(stored.key.removeprefix(prefix), Relation(stored.value)) for stored in page]
