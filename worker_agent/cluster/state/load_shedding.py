"""Admission control and load shedding for state requests, so overload cannot delay heartbeats, leases or replication.

- All clients share one time slice per event loop iteration. Streams and calls queue for further slices.
- A stream is not read while it waits, so flow control slows its client. A call is rejected on arrival if the queue is
  full or would outlast its deadline. Batches may fill only a quarter of the queue, so they are rejected first.
- An operation that expires while it waits is dropped before it starts.
- Uncommitted writes are limited across all shards. The limit does not apply to reads, tasks or quotas.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from coordinator.common.model.errors import Expired, Overloaded
from coordinator.common.runtime.rates import RecentRate

TIME_SLICE_S = 0.01
QUEUED_MAX = 256
QUEUED_BYTES_MAX = 64 << 20
WRITES_MAX = 2_048
WRITE_BYTES_MAX = 64 << 20
"""Limits on uncommitted writes. Replicas clear this backlog in about a second, well within the lag timeout."""
WRITES_RESERVED = 4
"""Uncommitted writes that each shard may have despite WRITES_MAX, so that a stalled shard cannot block the others."""
RETRY_AFTER_S = 0.1


class Admission:
    """Queues or rejects a worker's state requests under overload. Use only on the event loop."""

    def __init__(self) -> None:
        self.rejected = RecentRate()
        """The recent rate of operations that were rejected or expired before starting, on the event loop's clock."""
        self._slice_end_s: float | None = None
        self._next_slice = asyncio.Lock()
        self._queued = self._queued_bytes = 0
        self._queue_delay_s = 0.0
        """How long the most recently dequeued request waited in `wait_for_slice`; 0 once the queue is empty."""
        self._writes = self._write_bytes = 0
        self._writes_by_shard: Counter[int] = Counter()

    def admit_call(self, deadline_s: float, *, is_batch: bool = False) -> None:
        """Raise Overloaded if a new call must not join the queue."""
        share = 0.25 if is_batch else 1.0
        is_full = self._queued >= share * QUEUED_MAX or self._queued_bytes >= share * QUEUED_BYTES_MAX
        if is_full or (self._queued and asyncio.get_running_loop().time() + self._queue_delay_s > deadline_s):
            raise self.overloaded(f"{self._queued} requests are queued")

    async def wait_for_slice(self, size_bytes: int = 0) -> None:
        """Wait until an operation may start. `size_bytes` is the size of the message that is kept waiting."""
        loop = asyncio.get_running_loop()
        arrived_s = loop.time()
        if self._slice_end_s is not None:
            if arrived_s < self._slice_end_s:
                return
            self._queued += 1
            self._queued_bytes += size_bytes
            try:
                async with self._next_slice:
                    await asyncio.sleep(0)
            finally:
                self._queued -= 1
                self._queued_bytes -= size_bytes
                self._queue_delay_s = loop.time() - arrived_s if self._queued else 0.0
        if self._slice_end_s is None:
            loop.call_soon(self._end_slice)
        self._slice_end_s = loop.time() + TIME_SLICE_S

    def _end_slice(self) -> None:
        self._slice_end_s = None

    def check_deadline(self, deadline_s: float) -> None:
        """Raise Expired if an operation is too late to start."""
        if (now_s := asyncio.get_running_loop().time()) >= deadline_s:
            self.rejected.add(now_s)
            raise Expired("deadline exceeded before the operation started")

    def check_write(self, shard_id: int) -> None:
        """Raise Overloaded if too many writes are in progress."""
        has_too_many = self._writes >= WRITES_MAX and self._writes_by_shard[shard_id] >= WRITES_RESERVED
        if has_too_many or self._write_bytes >= WRITE_BYTES_MAX:
            raise self.overloaded(f"{self._writes} writes are in progress")

    def begin_write(self, shard_id: int, size_bytes: int) -> None:
        """Count a write until `end_write`."""
        self._writes += 1
        self._write_bytes += size_bytes
        self._writes_by_shard[shard_id] += 1

    def end_write(self, shard_id: int, size_bytes: int) -> None:
        """Stop counting a write that has committed or failed."""
        self._writes -= 1
        self._write_bytes -= size_bytes
        self._writes_by_shard[shard_id] -= 1

    def overloaded(self, reason: str) -> Overloaded:
        """Count a rejection and return its error."""
        self.rejected.add(asyncio.get_running_loop().time())
        return Overloaded(f"the worker is overloaded: {reason}; try again later", RETRY_AFTER_S + self._queue_delay_s)
