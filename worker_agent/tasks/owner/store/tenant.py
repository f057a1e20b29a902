"""Read and write the rows of one tenant, and delay side effects until the writes are durable. No I/O.

A *tenant* is a user, or a system key that holds tasks without a user.

1. Writes collect in batches. Each batch is one atomic write, and a tenant's batches complete in order.
2. `get`, `scan` and `keys` see every write so far, durable or not. `read` sees only the applied rows.
3. Whatever tells the outside of a change goes through `later`, and so waits for all writes before it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from coordinator.api.v1.journal_pb2 import TaskTotals
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import GENERATION_KEY, SUSPENDED_KEY, SYSTEM_PREFIX, key_hash
from worker_agent.cluster.state import writes
from worker_agent.cluster.state.writes import Accept, Overlay, PendingWrite, Verdict
from worker_agent.cluster.storage.interface import Reader
from worker_agent.tasks.owner.store.rows import PAGE_ROWS, TOTALS

RECORD_BYTES = 1 << 20
"""Once a batch has this size, `Tenant.cut` starts a new one, which becomes a separate replication log record."""


class UserState(Protocol):
    """What a tenant shares with the other writers of its user's state. `OwnerContext` describes the fields."""

    state_settings: StateSettings
    overlay: Overlay
    has_state_writes: bool


@dataclass(slots=True, eq=False)
class Shard:
    """One owner's handle on its shard: a reader, and the unsubmitted writes. The next owner gets a new object."""

    reader: Callable[[], Reader]
    state: UserState
    batches: list[RowBatch] = field(default_factory=list)
    """The batches of all tenants that have not been handed to the driver yet, in order."""
    is_loaded: bool = False
    """Whether all queued and running tasks are in memory."""
    may_read: Callable[[], bool] = lambda: False
    """Returns whether the shard's leases say that it has no other primary. The driver sets it."""


class Unreadable(Exception):
    """A tenant's rows are corrupt. Its owner may be in the middle of a change, and must be discarded."""

    def __init__(self, tenant: Tenant, cause: CorruptData) -> None:
        super().__init__(str(cause))
        self.tenant = tenant
        self.cause = cause


class Row(NamedTuple):
    """One result of a scan."""

    key: str
    value: bytes


@dataclass(slots=True, eq=False)
class RowBatch:
    """One atomic write of a tenant's rows, and the callbacks to run once it is durable.

    A batch without rows is a read barrier: it completes once this worker is confirmed to still be the shard's primary.
    """

    tenant: Tenant
    rows: dict[str, bytes | None] = field(default_factory=dict)
    """The values to write, by row key. None deletes a row."""
    size_bytes: int = 0
    state_writes: list[PendingWrite] = field(default_factory=list)
    """The changes to the user's state that are among the rows."""
    effects: list[Callable[[], object]] = field(default_factory=list)
    awaits_state: bool = False
    """Whether completion must also wait for the user's other pending state writes."""
    needs_confirmation: bool = False
    """Whether a caller's read waits for this batch. If it has no rows, the shard's leases are then not enough."""
    is_complete: bool = False


class Tenant:
    """The task rows of one user or system key. Methods that read raise Unreadable."""

    def __init__(self, name: str, shard: Shard) -> None:
        self.name = name
        self.shard = shard
        self.hash = key_hash(name)
        self.user = "" if name.startswith(SYSTEM_PREFIX) else name
        self._batches: deque[RowBatch] | None = None
        """The write batches that are not complete yet, oldest first, or None if there are none."""
        self._open: RowBatch | None = None
        self._last_batch_of: dict[str, RowBatch] = {}
        """By key, the latest incomplete batch that writes it."""

        # Copies of rows.
        self.generation = UserGeneration()
        self.is_suspended = False
        self.totals = TaskTotals()

        # Summaries of rows, which save reading them.
        self.live_bytes = 0
        """The stored size of this tenant's tasks that are in memory. It counts towards tasks.user_bytes_max."""
        self.timer_ms: float = math.inf
        """The Unix time at which this tenant's timer rows are next checked, or infinity.

        `Timers` finds any earlier timer row through the shard's key index.
        """

        self.resumed_ms = 0
        """When this owner last resumed the suspended user. The time to live of the user's tasks counts from then."""

    def load(self) -> None:
        """Read the user's suspension flag, task totals and generation into memory."""
        for item in self.read(lambda reader: reader.get(self.name, [SUSPENDED_KEY, TOTALS, GENERATION_KEY])):
            if item.key == SUSPENDED_KEY:
                self.is_suspended = True
            elif item.key == TOTALS:
                self.totals.ParseFromString(item.value)
            else:
                self.generation.ParseFromString(item.value)
        if self.generation.is_erasing:  # Ignore the rows that are about to be deleted.
            self.totals.Clear()
            if not self.generation.keeps_access:
                self.is_suspended = False

    def task_id(self, token: str) -> str:
        """Return a full task id, which is this tenant's key hash followed by `token`."""
        return f"{self.hash:016x}-{token}"

    def is_tenant_of(self, task_id: str) -> bool:
        """Return whether a task's id has this tenant's key hash. The id may be malformed."""
        return task_id.startswith(f"{self.hash:016x}")

    # Reading

    def read[T](self, query: Callable[[Reader], T]) -> T:
        """Call `query` with the shard's reader, which does not see pending writes, and return its result."""
        try:
            return query(self.shard.reader())
        except CorruptData as error:
            raise Unreadable(self, error) from None

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""
        batch = self._last_batch_of.get(key)
        if batch:
            return batch.rows[key]
        try:  # Not through `read`, which would cost every turn two more calls for each row.
            items = self.shard.reader().get(self.name, [key])
        except CorruptData as error:
            raise Unreadable(self, error) from None
        return items[0].value if items else None

    def scan(self, prefix: str, after: str = "", limit: int = PAGE_ROWS) -> list[Row]:
        """Return the first rows with a prefix whose keys follow `after`."""
        unsaved = {key: value for key, value in self._unsaved(prefix).items() if key > after}
        wanted = limit + _count_deletions(unsaved)
        items = self.read(lambda reader: reader.scan(self.name, after + "\0", prefix, wanted))
        rows = _overlaid({item.key: item.value for item in items}, unsaved)
        return list(map(Row._make, rows[:limit]))

    def scan_back(self, prefix: str, before: str, limit: int) -> list[Row]:
        """Return the last rows with a prefix whose keys precede `before`, in descending order."""
        unsaved = {key: value for key, value in self._unsaved(prefix).items() if key < before}
        wanted = limit + _count_deletions(unsaved)
        items = self.read(lambda reader: reader.scan_back(self.name, before, prefix, wanted))
        rows = _overlaid({item.key: item.value for item in items}, unsaved)
        rows.reverse()
        return list(map(Row._make, rows[:limit]))

    def keys(self, prefix: str, limit: int = PAGE_ROWS) -> list[str]:
        """Return the first keys with a prefix, without loading their values."""
        unsaved = self._unsaved(prefix)
        wanted = limit + _count_deletions(unsaved)
        applied = self.read(lambda reader: reader.keys(self.name, wanted, prefix))
        rows = _overlaid(dict.fromkeys(applied, b""), unsaved)
        return [key for key, _ in rows[:limit]]

    def unsaved_keys(self, prefix: str) -> list[str]:
        """Return the keys with a prefix that have a pending write, other than a deletion."""
        return [key for key, value in self._unsaved(prefix).items() if value is not None]

    def is_pending(self, key: str) -> bool:
        """Return whether a row has a write that is not durable yet."""
        return key in self._last_batch_of

    def _unsaved(self, prefix: str) -> dict[str, bytes | None]:
        return {key: batch.rows[key] for key, batch in self._last_batch_of.items() if key.startswith(prefix)}

    # Writing

    @property
    def batch(self) -> RowBatch:
        """The batch that changes are added to."""
        if self._open is None:
            self._open = RowBatch(self)
            if self._batches is None:
                self._batches = deque()
            self._batches.append(self._open)
            self.shard.batches.append(self._open)
        return self._open

    def put(self, key: str, value: bytes | None) -> None:
        """Write a row, or delete it with None."""
        batch = self._open or self.batch
        batch.rows[key] = value
        batch.size_bytes += len(key) + len(value or b"")
        self._last_batch_of[key] = batch

    def evaluate(self, mutations: list[Mutation]) -> Verdict:
        """Check a change to the user's state without writing it. Raises InvalidRequest if it is malformed."""
        return self.evaluate_request(WriteRequest(user=self.name, mutations=mutations, include_hidden=True))

    def evaluate_request(self, request: WriteRequest) -> Verdict:
        """Like `evaluate`, for a complete request."""
        state = self.shard.state
        writes.check_write(request)
        return self.read(lambda reader: writes.evaluate(request, reader, state.overlay, state.state_settings))

    def apply(self, accepted: Accept) -> None:
        """Add a change that `evaluate` has just accepted to the batch."""
        for key, value in accepted.rows.items():
            self.put(key, value)
        self.batch.state_writes.append(accepted.write)
        self.shard.state.overlay.add(accepted.write)
        self.shard.state.has_state_writes = True

    def later(self, effect: Callable[..., object], *arguments: object) -> None:
        """Call a function once the tenant's changes so far are durable, and this worker is confirmed as the primary."""
        batch = self._open or self.batch
        batch.effects.append(partial(effect, *arguments))

    def cut(self) -> None:
        """Start a new batch if the current one is large. Call it only where the rows written so far are consistent."""
        if self._open and self._open.size_bytes >= RECORD_BYTES:
            self._open = None

    def close_batch(self) -> None:
        """End the current batch, which is about to be submitted."""
        self._open = None

    def complete(self, batch: RowBatch) -> None:
        """Mark a batch as durable, and run the callbacks of the completed batches in order."""
        batch.is_complete = True
        while self._batches and self._batches[0].is_complete:
            done = self._batches.popleft()
            for key in done.rows:
                if self._last_batch_of[key] is done:
                    del self._last_batch_of[key]
            if not self._batches:  # An empty deque takes 600 bytes, and a dictionary never shrinks.
                self._batches = None
                self._last_batch_of = {}
            for effect in done.effects:
                effect()

    @property
    def is_writing(self) -> bool:
        """Whether this tenant has a write or a read barrier that has not completed yet."""
        return bool(self._batches)


def _count_deletions(unsaved: dict[str, bytes | None]) -> int:
    """Return how many applied rows these writes may hide. A scan must read that many more to fill its page."""
    return list(unsaved.values()).count(None)


def _overlaid(applied: dict[str, bytes], unsaved: dict[str, bytes | None]) -> list[tuple[str, bytes]]:
    """Return the keys and values that exist once the unsaved writes are applied, in order."""
    rows = applied | unsaved
    return sorted([(key, value) for key, value in rows.items() if value is not None])
