"""The session handshake and lease grants, against one real master that runs in this process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
import pytest_asyncio
from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc, types_pb2
from coordinator.common.rpc.channels import channel_options
from tests.integration.coordinator.server.test_sessions import hello, one_master, read_until, running_master
from tests.support.cluster import unique_name

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stub(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Any]:
    """Yield a SessionService stub connected to the module's master."""
    config = one_master(tmp_path_factory.mktemp("master"))
    address = config.masters[0].grpc_address
    async with running_master(config), aio.insecure_channel(address, options=channel_options()) as channel:
        yield session_pb2_grpc.SessionServiceStub(channel)


async def test_worker_gets_a_welcome_and_lease_grants(stub: Any) -> None:
    """A Hello is answered with a Welcome and then an assignment. Each heartbeat gets its own lease grant."""
    stream = stub.Open()
    await stream.write(hello(unique_name("w")))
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
        ({"protocol_version": 2}, "session protocol 2,"),
        ({"node": types_pb2.Node(incarnation="i1")}, "has no id"),
        ({"node": types_pb2.Node(id="w1")}, "no incarnation"),
        ({"node": types_pb2.Node(id="w1", incarnation="i1", version="0.1.0+5d41402a")}, "to 0.2.0 first, or stop"),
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
    await first.write(hello(worker_id := unique_name("w")))
    await read_until(first, lambda response: response.HasField("welcome"))
    second = stub.Open()
    await second.write(hello(worker_id))
    await read_until(second, lambda response: response.HasField("welcome"))
    farewell = await read_until(first, lambda response: response.HasField("farewell"))
    assert not farewell.farewell.final
    second.cancel()
