"""The streams between two workers, over real gRPC."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from grpc import aio

from coordinator.api.v1 import replication_pb2, replication_pb2_grpc
from coordinator.common.rpc.outbox import UNREAD_MAX
from tests.support.waiting import WAIT_S
from worker_agent.replication import transport
from worker_agent.replication.transport import Replication, ShardMessage

LARGE = ShardMessage(shard_id=1, append=replication_pb2.Append(records=[replication_pb2.Record(payload=bytes(2_000))]))


class Peer:
    """One worker's streams, and how often one that it opened began and ended."""

    def __init__(self, node_id: str) -> None:
        self.connected = self.lost = 0
        self.received: list[ShardMessage] = []
        self.error: Exception | None = None
        """What the next message does."""
        self.changed = asyncio.Event()
        self.streams = Replication(
            node_id,
            "1",
            "fleet",
            None,
            on_connected=self._on_connected,
            on_lost=self._on_lost,
            on_message=self._on_message,
        )

    def _on_connected(self, node_id: str) -> None:
        self.connected += 1
        self.changed.set()

    def _on_lost(self, node_id: str) -> None:
        self.lost += 1
        self.changed.set()

    def _on_message(self, node_id: str, message: ShardMessage, is_response: bool) -> None:
        error, self.error = self.error, None
        if error is not None:
            raise error
        self.received.append(message)
        self.changed.set()

    async def until_connected(self, times: int) -> None:
        """Waits until the stream has begun so often."""
        async with asyncio.timeout(WAIT_S):
            while self.connected < times:
                self.changed.clear()
                await self.changed.wait()

    async def until_received(self, shard_id: int) -> None:
        """Waits for a message of that shard."""
        async with asyncio.timeout(WAIT_S):
            while not any(message.shard_id == shard_id for message in self.received):
                self.changed.clear()
                await self.changed.wait()


@contextlib.asynccontextmanager
async def a_pair() -> AsyncIterator[tuple[Peer, Peer]]:
    """Worker w1, which has a stream to w2, and w2."""
    dialling, listening = Peer("w1"), Peer("w2")
    server = aio.server()
    replication_pb2_grpc.add_ReplicationServiceServicer_to_server(listening.streams, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    dialling.streams.follow({"w2": f"127.0.0.1:{port}"})
    try:
        await dialling.until_connected(1)
        yield dialling, listening
    finally:
        await dialling.streams.close()
        await listening.streams.close()
        await server.stop(None)


async def test_stream_closed_on_queue_overflow_is_reopened(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that a peer that let too much wait is dialled again, and hears what is sent then."""
    async with a_pair() as (dialling, listening):
        monkeypatch.setattr(transport, "QUEUE_BYTES_MAX", 1_000)
        dialling.streams.send("w2", LARGE, is_response=False)
        await listening.until_received(LARGE.shard_id)
        assert dialling.lost == 0, "a peer that takes what it gets may get much at once"
        monkeypatch.setattr(transport, "QUEUE_STALL_S", 0.0)
        dialling.streams.send("w2", LARGE, is_response=False)
        await dialling.until_connected(2)
        assert dialling.lost == 1
        dialling.streams.send("w2", ShardMessage(shard_id=2), is_response=False)
        await listening.until_received(2)


async def test_stream_closed_by_an_exception_is_reopened(caplog: pytest.LogCaptureFixture) -> None:
    """Shows that what a message did to its receiver costs one stream, and is told, and not all streams from then on."""
    async with a_pair() as (dialling, listening):
        dialling.error = ValueError("a message that nobody expected")
        listening.streams.send("w1", ShardMessage(shard_id=1), is_response=True)
        await dialling.until_connected(2)
        assert "a message that nobody expected" in caplog.text
        listening.streams.send("w1", ShardMessage(shard_id=2), is_response=True)
        await dialling.until_received(2)


@pytest.mark.parametrize("is_response", [False, True])
async def test_idle_peer_still_sends_acks(is_response: bool) -> None:
    """Shows that frames go on coming in either direction, and that their writer hears how far they were read."""
    async with a_pair() as (dialling, listening):
        writer, reader = (listening, dialling) if is_response else (dialling, listening)
        for shard_id in range(1, 31):
            writer.streams.send("w1" if is_response else "w2", ShardMessage(shard_id=shard_id), is_response=is_response)
            await reader.until_received(shard_id)
        queue = writer.streams._incoming["w1"] if is_response else writer.streams._outgoing["w2"]._queue
        assert queue is not None
        assert queue._acked_part >= 30 - UNREAD_MAX


async def test_cancelled_stream_stays_closed() -> None:
    """Shows that the end of a task that was cancelled is not taken for the end of a stream."""
    async with a_pair() as (dialling, _):
        async with asyncio.timeout(WAIT_S):
            await dialling.streams.close()
        assert (dialling.connected, dialling.lost) == (1, 1)
        assert dialling.streams.open_peers() == ()
