"""Worker sessions with one real in-process master: elections, failures, and the ways a session ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc, types_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.rpc.channels import channel_options
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.local.local_cluster import make_config
from coordinator.server.daemon import MasterDaemon
from coordinator.server.rpc.sessions import OUTGOING_MAX, SessionSender
from tests.support.waiting import WAIT_S

Stream = Any
PLAIN_TEXT = SecuritySettings(mode="plaintext")


def one_master(directory: Path) -> ClusterConfig:
    """Configure a cluster with one master."""
    made = make_config(masters=1, workers=0)
    # These tests cover sessions, not TLS.
    return ClusterConfig(name=made.name, data_directory=str(directory), masters=made.masters, security=PLAIN_TEXT)


@asynccontextmanager
async def running_master(config: ClusterConfig) -> AsyncIterator[MasterDaemon]:
    """Start the master and wait until it leads."""
    running = MasterDaemon(config, "m1")
    await running.start()
    try:
        async with AsyncClusterClient([config.masters[0].grpc_address]) as client:
            async with asyncio.timeout(WAIT_S):
                # The first event of every cluster records its bootstrap.
                await anext(client.events(from_sequence=1, follow=True))
        yield running
    finally:
        await running.stop()


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return one_master(tmp_path)


@pytest.fixture
async def master(config: ClusterConfig) -> AsyncIterator[MasterDaemon]:
    async with running_master(config) as running:
        yield running


@pytest.fixture
async def stub(config: ClusterConfig, master: MasterDaemon) -> AsyncIterator[Any]:
    """Yield a SessionService stub connected to the master."""
    async with aio.insecure_channel(config.masters[0].grpc_address, options=channel_options()) as channel:
        yield session_pb2_grpc.SessionServiceStub(channel)


def hello(worker_id: str = "w1", **changes: Any) -> session_pb2.OpenRequest:
    """Return a valid Hello, with the given fields overridden."""
    node = types_pb2.Node(id=worker_id, weight=1.0, incarnation="i1", grpc_address="127.0.0.1:7301")
    fields: dict[str, Any] = {
        "node": node,
        "cluster_name": "local",
        "protocol_version": 1,
        "cluster_version_max": CLUSTER_VERSION,
        **changes,
    }
    return session_pb2.OpenRequest(hello=session_pb2.Hello(**fields))


async def read_until(stream: Stream, wanted: Callable[[session_pb2.OpenResponse], bool]) -> session_pb2.OpenResponse:
    """Return the first response that matches `wanted`. Fail if the stream ends first."""
    async with asyncio.timeout(WAIT_S):
        while True:
            response = await stream.read()
            assert response is not aio.EOF, "the session ended"
            if wanted(response):
                assert isinstance(response, session_pb2.OpenResponse)
                return response


async def test_stopping_master_redirects_its_workers(master: MasterDaemon, stub: Any) -> None:
    """A clean stop sends a Redirect and closes the stream normally, so that workers look for the next leader."""
    stream = stub.Open()
    await stream.write(hello())
    await read_until(stream, lambda response: response.HasField("welcome"))
    await master.stop()
    await read_until(stream, lambda response: response.HasField("redirect"))
    assert await stream.read() is aio.EOF


async def test_worker_connecting_during_an_election_waits_for_the_leader(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker is welcomed as soon as the master leads, instead of being told to retry later."""
    monkeypatch.setattr("coordinator.server.leader.ELECTION_WAIT_S", WAIT_S)
    slow = replace(config.raft, election_timeout_s_min=2.0, election_timeout_s_max=3.0)
    master = MasterDaemon(replace(config, raft=slow), "m1")
    await master.start()
    try:
        async with aio.insecure_channel(config.masters[0].grpc_address, options=channel_options()) as channel:
            stream: Stream = session_pb2_grpc.SessionServiceStub(channel).Open()
            assert not master._driver.is_running, "nobody leads yet"
            await stream.write(hello())
            async with asyncio.timeout(WAIT_S):
                assert (await stream.read()).HasField("welcome")
            stream.cancel()
    finally:
        await master.stop()


async def test_controller_exception_stops_the_master(master: MasterDaemon, stub: Any, caplog: Any) -> None:
    """An exception in a controller is never swallowed. It makes the daemon exit with that exception."""
    control = master._driver.control
    assert control is not None

    def broken(*arguments: object) -> object:
        raise ZeroDivisionError("a bug")

    control.on_event = broken  # type: ignore[method-assign,assignment]
    stream = stub.Open()
    await stream.write(hello())
    with pytest.raises(ZeroDivisionError, match="a bug"):
        await asyncio.wait_for(master.wait_failed(), WAIT_S)
    assert "controller failed" in caplog.text
    await read_until(stream, lambda response: response.HasField("redirect"))


async def test_session_is_closed_when_its_send_queue_overflows() -> None:
    """The outgoing queue is bounded, and the session ends when it overflows."""
    session = SessionSender(1, "w1")
    message = session_pb2.OpenResponse(lease_grant=session_pb2.LeaseGrant(heartbeat_sequence=1))
    for _ in range(OUTGOING_MAX):
        session.put(message)
    assert not session.has_ended
    session.put(message)
    assert session.has_ended
    assert session.overflowed.is_set()


async def test_queued_assignments_are_coalesced() -> None:
    """Ten changes queued for a slow worker become one assignment, which is built when it is sent."""
    session = SessionSender(1, "w1")
    sent: list[session_pb2.OpenResponse] = []
    built: list[str] = []

    async def write(message: session_pb2.OpenResponse) -> None:
        sent.append(message)

    def build(node_id: str) -> session_pb2.Assignment:
        built.append(node_id)
        return session_pb2.Assignment(generation=len(built))

    for _ in range(10):
        session.put_assignment()
    session.end(None, drop_queued=False)
    await session.pump(write, build, LoopBudget())
    assert built == ["w1"]
    assert [message.assignment.generation for message in sent] == [1]
