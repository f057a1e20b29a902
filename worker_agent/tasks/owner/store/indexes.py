"""List the tasks that are not in memory, by state and submission time. No I/O.

Every `task/` row has an entry in exactly one of these indexes, which `TaskRow.index` names. Both are written together.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.options import DAY_S
from coordinator.fleet.tasks.model import FINAL_STATES, NEVER_MS
from coordinator.fleet.tasks.notices import OVER_BUDGET
from coordinator.fleet.tasks.questions import STAFF_QUESTIONS_VERSION
from worker_agent.tasks.dispatcher.counts import DEAD_EXPIRED, UNADMITTED, RestingKey
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.store.rows import INDEX, index_key
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants


class Index(enum.StrEnum):
    """The indexes that list on-disk tasks by state. Each value is the KIND in `index/KIND/SEQUENCE/TOKEN`."""

    WAITING = "waiting"
    DONE = "done"
    FAILED = "failed"
    """The dead letters, which have failed or expired."""
    OVER_LIMIT = "expired"
    """The other tasks that can be redriven: those that missed a deadline (expired) or spent a budget (failed)."""
    TRIMMED = "trimmed"
    """The tasks that have only their outcome left. They count against their user, and not against their shard."""


INDEXED_STATES = {
    Index.WAITING: {lifecycle.WAITING, lifecycle.TAKEN},
    Index.DONE: {lifecycle.SUCCEEDED, lifecycle.CANCELLED, lifecycle.FORWARDED},
    Index.FAILED: {lifecycle.FAILED, lifecycle.EXPIRED},
    Index.OVER_LIMIT: {lifecycle.EXPIRED, lifecycle.FAILED},
    Index.TRIMMED: set(FINAL_STATES),
}
_COUNTED_KINDS = {
    Index.WAITING: ("delayed", "waiting", "taken"),
    Index.FAILED: ("failed", UNADMITTED, DEAD_EXPIRED),
    Index.OVER_LIMIT: ("expired",),
}
"""By index, the values of `RestingKey.kind` under which `Tenant.totals` counts the index's tasks."""
_SCAN_ROWS = 128
DEAD_EXPIRED_VERSION = 3
"""The cluster version from which an expired task can be a dead letter."""


class IndexEntry(NamedTuple):
    """A task's sequence number and id, parsed from its index key."""

    sequence: int
    task_id: str

    @classmethod
    def parse(cls, tenant: Tenant, key: str) -> IndexEntry:
        """Read one of a tenant's index keys."""
        return cls(sequence_of(key), tenant.task_id(key.rpartition("/")[2]))


def sequence_of(key: str) -> int:
    """Return the sequence number in an index key."""
    return int(key.rsplit("/", 2)[1], 16)


class Retained(NamedTuple):
    """The value of a finished task's index entry. It lets a sweep pass over a task without reading its row."""

    since_ms: int
    """The Unix time at which the task's retention period starts, which is normally when it ended."""
    size_bytes: int

    @classmethod
    def parse(cls, value: bytes) -> Retained:
        """Read a stored value."""
        since_ms, size_bytes = value.split()
        return cls(int(since_ms), int(size_bytes))

    def encode(self) -> bytes:
        """Return the value to store."""
        return b"%d %d" % self


class Indexes:
    """Writes the index entries of one shard."""

    def __init__(self, tenants: Tenants, settings: TaskSettings, cluster_version: Callable[[], int]) -> None:
        self._tenants = tenants
        self._settings = settings
        self._cluster_version = cluster_version

    def choose(self, row: TaskRow) -> Index:
        """Return the index for a task that is not in memory."""
        task = row.task
        if task.is_trimmed:
            return Index.TRIMMED
        if task.state == lifecycle.FAILED:
            # A spent budget leaves nothing to repair, and its user has been told to write again.
            return Index.OVER_LIMIT if task.error_code == OVER_BUDGET else Index.FAILED
        if task.state == lifecycle.EXPIRED:
            is_dead = _is_still_wanted(row) and self._cluster_version() >= DEAD_EXPIRED_VERSION
            return Index.FAILED if is_dead else Index.OVER_LIMIT
        return Index.DONE if task.state in FINAL_STATES else Index.WAITING

    def lists_questions(self) -> bool:
        """Return whether every owner maintains the indexes of question_index.py."""
        return self._cluster_version() >= STAFF_QUESTIONS_VERSION

    def ttl_ms(self, index: str) -> int:
        """Return how long the finished tasks in an index are kept."""
        ttl_s = self._settings.dead_letter_ttl_s if index == Index.FAILED else self._settings.result_ttl_s
        return round(1000 * ttl_s)

    def add(self, tenant: Tenant, row: TaskRow, size_bytes: int) -> None:
        """Add a task to the index that its row names."""
        task = row.task
        if task.state not in FINAL_STATES:
            tenant.put(index_key(row), b"")
            return
        # A forwarded stage of a pipeline item is deleted together with the last stage.
        since_ms = NEVER_MS if task.next_task_id else task.finished_unix_ms
        size_bytes -= row.log_bytes_saved  # The shard's budget is one of disk space.
        tenant.put(index_key(row), Retained(since_ms, size_bytes).encode())
        if task.is_trimmed:
            return
        self._tenants.stored_bytes += size_bytes
        if self._tenants.stored_bytes > self._settings.history_bytes_max:
            self._tenants.on_over_budget()


def _is_still_wanted(row: TaskRow) -> bool:
    """Return whether an expired task is lost work. A caller who gives a deadline says that late work is useless."""
    task = row.task
    if task.resident_memory_mb or row.traits.summarizes_threads:  # The next turn that needs one starts another.
        return False
    if not task.has_deadline:
        return True
    # A channel gives its own messages a deadline of days, so that they outlast an outage. No caller waits that long.
    return row.traits.outlasts_outages and task.expires_unix_ms - task.run_unix_ms > 1000 * DAY_S


def prefix_of(index: Index) -> str:
    """Return the key prefix of an index."""
    return f"{INDEX}{index}/"


def may_have_tasks(tenant: Tenant, index: Index) -> bool:
    """Return False if one of a tenant's indexes is known to be empty, without reading it."""
    if tenant.generation.is_erasing:
        return False
    if index is Index.DONE:  # The totals do not count these.
        return True
    if index is Index.TRIMMED:
        return tenant.totals.trimmed_bytes > 0
    return any(RestingKey.parse(each).kind in _COUNTED_KINDS[index] for each in tenant.totals.counts)


def newest_first(tenant: Tenant, prefix: str, *, first: int, last: int) -> Iterator[IndexEntry]:
    """Yield the entries of one index whose sequence numbers are from `first` to `last`."""
    before = f"{prefix}{last + 1:014x}"
    while page := tenant.scan_back(prefix, before, _SCAN_ROWS):
        for stored in page:
            entry = IndexEntry.parse(tenant, stored.key)
            if entry.sequence < first:
                return
            yield entry
        before = page[-1].key
