"""How an instance stays attached to a shard worker."""

import asyncio
from collections.abc import AsyncIterator, Callable
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.dispatch_pb2 import (
    Confirmation,
    DispatcherFrame,
    InstanceFrame,
    InstanceHello,
    OwnerMessage,
    PoolOffer,
    TaskAssignment,
)
from worker_agent.tasks.executor.owners.holder import Holder
from worker_agent.tasks.executor.owners.stream import Streams

LEASE_S = 10


class Call:
    """A stream to a shard worker that answers while `running` is set, and assigns one task."""

    def __init__(self) -> None:
        self.running = asyncio.Event()
        self._frames: asyncio.Queue[InstanceFrame] = asyncio.Queue()
        self.write, self.cancel = self._frames.put, Mock()
        table = AsyncMock(return_value=Mock(worker_addresses=lambda: {"w1:1"}))
        shard_map = Mock(poll_workers=AsyncMock(return_value={"w1:1"}), wait_for_workers=asyncio.sleep, refresh=table)
        link = Mock(dispatch=Mock(Attach=lambda: self))
        calls = Mock(connect=AsyncMock(return_value=link), map=shard_map)
        self.stalled_s = 0.0
        clock = Mock(monotonic=lambda: asyncio.get_running_loop().time() + self.stalled_s)
        self.holder = Holder(clock, Random(1), LEASE_S, 3, Mock())
        self.holder.offer(PoolOffer(), 1)
        self.streams = Streams(self.holder, InstanceHello(), calls, clock, LEASE_S)
        self.streams.start()

    async def deliver(self, on_frame: Callable[[DispatcherFrame], None]) -> None:
        while True:
            frame = await self._frames.get()
            await self.running.wait()
            messages = [OwnerMessage(attempt_id=1, assignment=TaskAssignment())] if frame.HasField("hello") else []
            confirmations = [Confirmation(sent_s=frame.sent_s, attempt_ids=frame.held)] if frame.is_heartbeat else []
            on_frame(DispatcherFrame(messages=messages, confirmations=confirmations, heard_s=frame.sent_s))


@pytest.fixture
async def call(virtual_time: None) -> AsyncIterator[Call]:
    yield (opened := Call())
    await opened.streams.close()


async def test_a_stopping_instance_awaits_the_answer_to_its_hello(call: Call) -> None:
    """The answer can have assignments, and abandoning them would use up an attempt of each task."""
    await asyncio.sleep(0.1)
    flushing = asyncio.create_task(call.streams.flush())
    await asyncio.sleep(1)
    assert not flushing.done()
    call.running.set()
    await flushing


async def test_an_instance_with_attempts_leaves_a_silent_worker(call: Call) -> None:
    """It stays while its heartbeats are answered, and reconnects before its leases end."""
    call.running.set()
    await asyncio.sleep(60)
    call.cancel.assert_not_called()
    call.running.clear()
    await asyncio.sleep(0.8 * LEASE_S)
    call.cancel.assert_called()
    assert call.holder.held


async def test_an_instance_does_not_blame_a_worker_for_its_own_stall(call: Call) -> None:
    """After a stall, its timers send a heartbeat before it reads the answer to the last one."""
    call.running.set()
    await asyncio.sleep(LEASE_S - 2)
    call.running.clear()
    await asyncio.sleep(1)
    call.stalled_s = LEASE_S / 2
    await asyncio.sleep(1.5)
    call.running.set()
    await asyncio.sleep(LEASE_S)
    call.cancel.assert_not_called()
