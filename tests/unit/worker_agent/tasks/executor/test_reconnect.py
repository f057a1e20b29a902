"""How an executor stays attached to a dispatcher."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, ExecutorFrame, ExecutorHello, InstanceStatus
from coordinator.features.tasks import model
from worker_agent.tasks.executor.stream import HEARTBEAT_S_MAX, DispatcherStream, outage_delay_s


class Call:
    """A stream to a dispatcher that answers heartbeats while `running` is set."""

    def __init__(self) -> None:
        self.running = asyncio.Event()
        self._frames: asyncio.Queue[ExecutorFrame] = asyncio.Queue()
        self.write, self.cancel = self._frames.put, Mock()
        link = Mock(streams=0, dispatch=Mock(Attach=lambda: self))
        router = Mock(connect=AsyncMock(return_value=link), until_moved=lambda *_: asyncio.Event().wait())
        services = Mock(router=router, quotas=Mock(spare_slots=None))
        hello = ExecutorHello(partition=model.pool_partitions("default", 1)[0])
        clock = Mock(monotonic=asyncio.get_running_loop().time)
        self.stream = DispatcherStream(hello, InstanceStatus, services, clock, 10)

    async def __aiter__(self) -> AsyncIterator[DispatcherFrame]:
        while True:
            frame = await self._frames.get()
            await self.running.wait()
            yield DispatcherFrame(heartbeat_s=frame.heartbeat_s, lease_s=10 * frame.HasField("hello"))


@pytest.fixture
async def call(virtual_time: None) -> AsyncIterator[Call]:
    yield (opened := Call())
    await opened.stream.close()


async def test_a_stopping_instance_awaits_the_answer_to_its_hello(call: Call) -> None:
    """The answer can have assignments, and abandoning them would use up an attempt of each task."""
    await asyncio.sleep(0.1)
    confirming = asyncio.create_task(call.stream.confirm_status())
    await asyncio.sleep(1)
    assert not confirming.done()
    call.running.set()
    await confirming


async def test_an_idle_instance_leaves_a_silent_dispatcher(call: Call) -> None:
    """It stays while its heartbeats are answered."""
    call.running.set()
    await asyncio.sleep(60)
    call.cancel.assert_not_called()
    call.running.clear()
    await asyncio.sleep(3 * HEARTBEAT_S_MAX)
    call.cancel.assert_called()


def test_attempts_stay_frequent_in_a_failover_and_become_rare_in_a_long_outage() -> None:
    assert [outage_delay_s(outage_s) for outage_s in (0, 2, 10, 3_600)] == [0, 0.5, 2.5, 5]
