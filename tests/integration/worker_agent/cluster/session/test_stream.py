"""The connection of a session stream."""

import asyncio
import gc
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psutil
import pytest
from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.core.control.interface import Event, HeartbeatReceived, LaunchReported
from coordinator.core.machine.state import State
from coordinator.server.rpc.sessions import SessionHub, SessionServicer
from tests.support.drivers.control import hello
from tests.support.waiting import wait_until
from worker_agent.cluster.session.stream import MasterStream


class Follower(session_pb2_grpc.SessionServiceServicer):
    async def Open(self, request_iterator: Any, context: Any) -> AsyncIterator[session_pb2.OpenResponse]:
        yield session_pb2.OpenResponse(redirect=session_pb2.Redirect())
        await asyncio.Event().wait()


@pytest.fixture
def without_collections() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_collections")
async def test_closing_a_stream_closes_its_connection() -> None:
    """An idle worker rarely collects garbage, so every attempt to find the leader used to leave a connection open."""
    server, answered = aio.server(), asyncio.Event()
    session_pb2_grpc.add_SessionServiceServicer_to_server(Follower(), server)
    port = server.add_insecure_port("127.0.0.1:0")

    def is_connected() -> bool:
        connections = psutil.Process().net_connections()
        return any(each.raddr and each.raddr.port == port for each in connections)

    await server.start()
    try:
        stream = MasterStream(
            f"127.0.0.1:{port}",
            None,
            on_opened=lambda: None,
            on_response=lambda _: answered.set(),
            on_ended=lambda *_: None,
        )
        await answered.wait()
        assert is_connected()
        await stream.close()
        await asyncio.to_thread(wait_until, lambda: not is_connected(), "the connection closes")
    finally:
        await server.stop(None)


class BusyLoop(LoopBudget):
    """Counts the messages that the leader reads, and stops it after the first until the test releases it."""

    def __init__(self) -> None:
        super().__init__()
        self.is_free = asyncio.Event()
        self.messages_read = 0

    async def wait(self) -> None:
        self.messages_read += 1
        await self.is_free.wait()


async def no_redirect() -> None:
    return None


async def test_a_heartbeat_does_not_wait_behind_many_reports() -> None:
    """A leader that stops reading finds only a few messages afterwards, and they hold every report in order."""
    events: asyncio.Queue[Event] = asyncio.Queue()
    hub, budget, server = SessionHub(), BusyLoop(), aio.server()
    hub.attach(events.put_nowait, lambda _: session_pb2.Assignment())
    servicer = SessionServicer(hub, "cluster", no_redirect, budget=budget, state=State)
    session_pb2_grpc.add_SessionServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    reports = [session_pb2.LaunchReport(job_id=f"job-{number}") for number in range(64)]
    await server.start()
    stream = MasterStream(
        f"127.0.0.1:{port}", None, on_opened=lambda: None, on_response=lambda _: None, on_ended=lambda *_: None
    )
    try:
        stream.send(session_pb2.OpenRequest(hello=hello("w1")))
        await events.get()
        stream.send(session_pb2.OpenRequest(launch_report=reports[0]))
        assert await events.get() == LaunchReported(1, "w1", reports[0])
        for report in reports[1:]:
            stream.send(session_pb2.OpenRequest(launch_report=report))
            await asyncio.sleep(0.002)  # Runs end one by one, so the stream could write each report by itself.
        stream.send(session_pb2.OpenRequest(heartbeat=session_pb2.Heartbeat(sequence=1)))
        budget.is_free.set()

        received = [await events.get() for _ in reports]
        assert budget.messages_read <= 4, "the first report, one batch on each side of the heartbeat, and the heartbeat"
        assert any(isinstance(event, HeartbeatReceived) for event in received)
        assert [event.report for event in received if isinstance(event, LaunchReported)] == reports[1:]
    finally:
        await stream.close()
        await server.stop(None)
