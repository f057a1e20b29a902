"""State requests cannot take all of a worker's event loop or memory."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from coordinator.common.model.errors import Expired, Overloaded
from worker_agent.cluster.state.load_shedding import (
    QUEUED_BYTES_MAX,
    QUEUED_MAX,
    TIME_SLICE_S,
    WRITE_BYTES_MAX,
    WRITES_MAX,
    WRITES_RESERVED,
    Admission,
)

NO_DEADLINE = math.inf


class Worker:
    """Its clock advances only while it computes, and each operation takes a whole time slice."""

    def __init__(self) -> None:
        self.admission = Admission()
        self.now_s = 0.0
        self.served = 0

    @asynccontextmanager
    async def backlog(self, count: int, *, size_bytes: int = 0) -> AsyncIterator[None]:
        """Serve one operation, queue `count` behind it, and serve those on exit."""
        with patch.object(asyncio.get_running_loop(), "time", lambda: self.now_s):
            operations = asyncio.gather(*(self._operate(size_bytes) for _ in range(1 + count)))
            await asyncio.sleep(0)
            yield
            await operations

    async def _operate(self, size_bytes: int) -> None:
        await self.admission.wait_for_slice(size_bytes)
        self.now_s += TIME_SLICE_S
        self.served += 1


async def test_all_clients_share_one_slice_in_each_iteration_of_the_loop() -> None:
    """Heartbeats run in between."""
    worker = Worker()
    async with worker.backlog(10):
        for iteration in range(1, 10):
            assert worker.served <= iteration
            await asyncio.sleep(0)


@pytest.mark.parametrize(("count", "size_bytes"), [(QUEUED_MAX, 0), (1, QUEUED_BYTES_MAX)])
async def test_calls_are_rejected_while_the_queue_is_full(count: int, size_bytes: int) -> None:
    """Both its length and its size are limited."""
    worker = Worker()
    async with worker.backlog(count, size_bytes=size_bytes):
        with pytest.raises(Overloaded):
            worker.admission.admit_call(NO_DEADLINE)
    worker.admission.admit_call(NO_DEADLINE)


async def test_batches_are_rejected_first() -> None:
    """They may fill a quarter of the queue."""
    worker = Worker()
    async with worker.backlog(QUEUED_MAX // 4):
        worker.admission.admit_call(NO_DEADLINE)
        with pytest.raises(Overloaded):
            worker.admission.admit_call(NO_DEADLINE, is_batch=True)


async def test_a_call_is_rejected_if_the_queue_would_outlast_its_deadline() -> None:
    """The latest wait is the estimate."""
    worker = Worker()
    async with worker.backlog(20):
        for _ in range(20):
            await asyncio.sleep(0)
        worker.admission.admit_call(worker.now_s + 20 * TIME_SLICE_S)
        with pytest.raises(Overloaded):
            worker.admission.admit_call(worker.now_s + TIME_SLICE_S)


async def test_an_expired_operation_does_not_start() -> None:
    """Its client has stopped waiting."""
    admission = Admission()
    admission.check_deadline(NO_DEADLINE)
    with pytest.raises(Expired):
        admission.check_deadline(asyncio.get_running_loop().time())


@pytest.mark.parametrize(("count", "size_bytes"), [(WRITES_MAX, 0), (1, WRITE_BYTES_MAX)])
async def test_uncommitted_writes_are_limited(count: int, size_bytes: int) -> None:
    """Reads go on, and a commit makes room for the next write."""
    admission = Admission()
    for _ in range(count):
        admission.check_write(shard_id=1)
        admission.begin_write(shard_id=1, size_bytes=size_bytes)
    with pytest.raises(Overloaded):
        admission.check_write(shard_id=1)
    admission.admit_call(NO_DEADLINE)
    admission.end_write(shard_id=1, size_bytes=size_bytes)
    admission.check_write(shard_id=1)


async def test_a_stalled_shard_leaves_each_other_shard_a_few_writes() -> None:
    """Those can be used again and again."""
    admission = Admission()
    for _ in range(WRITES_MAX):
        admission.begin_write(shard_id=1, size_bytes=0)
    for _ in range(WRITES_RESERVED):
        admission.check_write(shard_id=2)
        admission.begin_write(shard_id=2, size_bytes=0)
    with pytest.raises(Overloaded):
        admission.check_write(shard_id=2)
    admission.end_write(shard_id=2, size_bytes=0)
    admission.check_write(shard_id=2)
