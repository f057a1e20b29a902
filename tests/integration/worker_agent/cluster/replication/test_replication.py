"""The streams between two workers, over a real link."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from coordinator.api.v1 import replication_pb2
from coordinator.api.v1.replication_pb2 import ShardMessage
from coordinator.api.v1.replication_pb2_grpc import add_ReplicationServiceServicer_to_server
from tests.support.link import peer_port
from tests.support.waiting import WAIT_S
from worker_agent.base.link.client import Links
from worker_agent.cluster.replication import transport
from worker_agent.cluster.replication.transport import OPEN_METHOD, Replication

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
            "fleet",
            Links(None, [OPEN_METHOD]),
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
    async with peer_port(add_ReplicationServiceServicer_to_server, listening.streams, [OPEN_METHOD]) as (address, _):
        dialling.streams.follow({"w2": address})
        try:
            await dialling.until_connected(1)
            yield dialling, listening
        finally:
            await dialling.streams.close()
            await dialling.streams.links.close()
            await listening.streams.close()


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


async def test_a_lease_overtakes_other_shards_chunks() -> None:
    """The messages of each shard stay in order."""
    async with a_pair() as (dialling, listening):
        for epoch in range(10):
            chunk = replication_pb2.CopyChunk(rows=bytes(epoch % 2 << 20))
            dialling.streams.send("w2", ShardMessage(shard_id=1, epoch=epoch + 1, copy_chunk=chunk), is_response=False)
        dialling.streams.send("w2", ShardMessage(shard_id=0), is_response=False)
        while len(listening.received) < 11:
            listening.changed.clear()
            await listening.changed.wait()
        assert [each.epoch for each in listening.received] == [1, 0, *range(2, 11)]


async def test_cancelled_stream_stays_closed() -> None:
    """Shows that the end of a task that was cancelled is not taken for the end of a stream."""
    async with a_pair() as (dialling, _):
        async with asyncio.timeout(WAIT_S):
            await dialling.streams.close()
        assert (dialling.connected, dialling.lost) == (1, 1)
        assert dialling.streams.open_peers() == ()
