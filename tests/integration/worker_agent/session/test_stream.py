"""The connection of a session stream."""

import asyncio
import gc
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psutil
import pytest
from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc
from tests.support.waiting import wait_until
from worker_agent.session.stream import MasterStream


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
