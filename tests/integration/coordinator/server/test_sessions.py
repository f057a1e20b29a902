"""Worker sessions with one real in-process master: the handshake, leases, and the ways a session ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc, types_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.rpc.channels import channel_options
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.dev.local_cluster import make_config
from coordinator.server.daemon import Master
from coordinator.server.rpc.sessions import OUTGOING_MAX, Session
from tests.support.waiting import WAIT_S

Stream = Any
PLAIN_TEXT = SecuritySettings(mode="plaintext")


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    """Configure a cluster with one master."""
    made = make_config(masters=1, workers=0)
    # These tests cover sessions, not TLS.
    return ClusterConfig(name=made.name, data_directory=str(tmp_path), masters=made.masters, security=PLAIN_TEXT)


@pytest.fixture
async def master(config: ClusterConfig) -> AsyncIterator[Master]:
    """Start the master and wait until it leads."""
    running = Master(config, "m1")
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
async def stub(config: ClusterConfig, master: Master) -> AsyncIterator[Any]:
    """Yield a SessionService stub connected to the master."""
    async with aio.insecure_channel(config.masters[0].grpc_address, options=channel_options()) as channel:
        yield session_pb2_grpc.SessionServiceStub(channel)


def hello(**changes: Any) -> session_pb2.OpenRequest:
    """Return a valid Hello from worker w1, with the given fields overridden."""
    node = types_pb2.Node(id="w1", weight=1.0, incarnation="i1", grpc_address="127.0.0.1:7301")
    fields: dict[str, Any] = {"node": node, "cluster_name": "local", "protocol_version": 1, **changes}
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


async def test_worker_gets_a_welcome_and_lease_grants(stub: Any) -> None:
    """A Hello is answered with a Welcome and then an assignment. Each heartbeat gets its own lease grant."""
    stream = stub.Open()
    await stream.write(hello())
    first = await stream.read()
    assert first.WhichOneof("message") == "welcome"
    assert first.welcome.leader_id == "m1"
    await read_until(stream, lambda response: response.HasField("assignment"))
    for sequence in (1, 2):
        await stream.write(session_pb2.OpenRequest(heartbeat=session_pb2.Heartbeat(sequence=sequence)))
        grant = await read_until(stream, lambda response: response.HasField("lease_grant"))
        assert grant.lease_grant.heartbeat_sequence == sequence
    stream.cancel()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"cluster_name": "other"}, "belongs to cluster 'other'"),
        ({"protocol_version": 99}, "session protocol 99"),
        ({"node": types_pb2.Node(incarnation="i1")}, "has no id"),
        ({"node": types_pb2.Node(id="w1")}, "no incarnation"),
    ],
)
async def test_incompatible_worker_gets_a_final_farewell(stub: Any, changes: dict[str, Any], words: str) -> None:
    """A wrong cluster, protocol or identity gets a final Farewell with the reason, and the stream ends cleanly."""
    stream = stub.Open()
    await stream.write(hello(**changes))
    answer = await stream.read()
    assert answer.farewell.final
    assert words in answer.farewell.reason
    assert await stream.read() is aio.EOF
    assert await stream.code() is grpc.StatusCode.OK


async def test_a_session_begins_with_a_hello(stub: Any) -> None:
    """A first message other than Hello is refused with INVALID_ARGUMENT."""
    stream = stub.Open()
    await stream.write(session_pb2.OpenRequest(heartbeat=session_pb2.Heartbeat(sequence=1)))
    with pytest.raises(aio.AioRpcError) as caught:
        await stream.read()
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "must begin with a Hello, got heartbeat" in str(caught.value.details())


async def test_the_newest_session_of_a_worker_wins(stub: Any) -> None:
    """A worker's second stream is welcomed, and its first one ends with a non-final Farewell."""
    first = stub.Open()
    await first.write(hello())
    await read_until(first, lambda response: response.HasField("welcome"))
    second = stub.Open()
    await second.write(hello())
    await read_until(second, lambda response: response.HasField("welcome"))
    farewell = await read_until(first, lambda response: response.HasField("farewell"))
    assert not farewell.farewell.final
    second.cancel()


async def test_stopping_master_redirects_its_workers(master: Master, stub: Any) -> None:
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
    master = Master(replace(config, raft=slow), "m1")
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


async def test_controller_exception_stops_the_master(master: Master, stub: Any, caplog: Any) -> None:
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
    session = Session(1, "w1")
    message = session_pb2.OpenResponse(lease_grant=session_pb2.LeaseGrant(heartbeat_sequence=1))
    for _ in range(OUTGOING_MAX):
        session.put(message)
    assert not session.has_ended
    session.put(message)
    assert session.has_ended
    assert session.overflowed.is_set()


async def test_queued_assignments_are_coalesced() -> None:
    """Ten changes queued for a slow worker become one assignment, which is built when it is sent."""
    session = Session(1, "w1")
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
