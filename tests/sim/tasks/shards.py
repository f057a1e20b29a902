"""A shard as its primary sees it: a log whose records become durable in order, after a delay.

A failover keeps every record that was acknowledged, and any prefix of the others. The deposed primary may go on for a
while, with the rows that it had. It can neither commit nor confirm a read.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from coordinator.api.v1.replication_pb2 import Effects
from coordinator.common.model.errors import CorruptData, OutcomeUnknown
from coordinator.common.model.keys import key_hash
from tests.sim.tasks.processes import Process
from worker_agent.testing.shard import MemoryShard


class Rows(MemoryShard):
    """The rows of a replica, or of the whole cluster."""

    def apply(self, record: Effects, version: int) -> None:
        self._sequence = version - 1
        self.write(record.user, {each.key: each.value if each.HasField("value") else None for each in record.effects})

    def copy(self, lo: int, hi: int) -> Rows:
        part = Rows()
        for user in (each for each in self.rows if lo <= key_hash(each) < hi):
            part.rows[user], part._keys[user] = dict(self.rows[user]), list(self._keys[user])
        part._bytes, part._sequence = self._bytes.copy(), self._sequence
        return part

    def users(self, after: str = "", limit: int = 1000, from_hash: int = 0) -> list[str]:
        return super().users(after, limit, from_hash)


class Primary:
    """A `HostedShard`. `commit` adds a record to the cluster's history, and returns its version."""

    shard_id, in_sync_count, min_in_sync, restoring_from, is_primary = 1, 3, 0, "", True

    def __init__(self, worker: Process, lo: int, hi: int, rows: Rows, commit: Callable[[Effects], int]) -> None:
        self.worker, self.lo, self.hi = worker, lo, hi
        self.reader: Rows | None = rows
        self.is_deposed = False
        self.stalled_until_s = 0.0
        self._kernel, self._commit = worker.kernel, commit
        self._has_leases = self._kernel.rng.random() < 0.7
        self._pending: deque[tuple[Effects | None, asyncio.Future[int]]] = deque()
        """Records and barriers."""

    @property
    def is_serving(self) -> bool:
        return self.reader is not None

    def may_read(self) -> bool:
        return self._has_leases and not self.is_deposed and self._kernel.now_s >= self.stalled_until_s

    def may_read_alone(self) -> bool:
        return False

    def report_corruption(self, error: CorruptData) -> bool:
        raise error

    def barrier(self) -> asyncio.Future[int]:
        return self._enqueue(None)

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        return self._enqueue(Effects.FromString(payload))

    def _enqueue(self, record: Effects | None) -> asyncio.Future[int]:
        self._pending.append((record, future := self.worker.loop.create_future()))
        if self.reader is None:
            self.stop()
        elif len(self._pending) == 1:
            self._replicate()
        return future

    def _replicate(self) -> None:
        delay_s = max(0, self.stalled_until_s - self._kernel.now_s) + self._kernel.delay_s()
        self.worker.loop.call_later(delay_s, self._acknowledge, len(self._pending))

    def _acknowledge(self, count: int) -> None:
        if self.is_deposed or self.reader is None:
            return
        for _ in range(count):
            (record, future), version = self._pending.popleft(), 0
            if record is not None:
                self.reader.apply(record, version := self._commit(record))
            if not future.done():
                future.set_result(version)
        if self._pending:
            self._replicate()

    def depose(self) -> None:
        """Decide which of the records in flight the next primary has."""
        self.is_deposed = True
        for record, _ in list(self._pending)[: self._kernel.rng.randint(0, len(self._pending))]:
            if record is not None:
                self._commit(record)

    def stop(self) -> None:
        """Let the worker learn that it has lost the shard."""
        self.reader = None
        while self._pending:
            if not (future := self._pending.popleft()[1]).done():
                future.set_exception(OutcomeUnknown("the shard stopped serving"))
                future.exception()  # Its caller may have gone.
