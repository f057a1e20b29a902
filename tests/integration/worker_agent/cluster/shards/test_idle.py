"""Two shard hosts in one process: the messages and syncs that their shards share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.v1.replication_pb2 import Effects, ShardMessage
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import SystemClock
from worker_agent.cluster.replication.interface import ReplicaRole, ReplicaSettings, ShardView
from worker_agent.cluster.shards.host import Shards

SETTINGS = ReplicaSettings(replica_lease_s=0.5, heartbeat_s=0.04, lag_timeout_s=0.5)
VIEWS = [ShardView(id, id, id + 1, 1, ReplicaRole.PRIMARY, "w1", ("w1", "w2"), ()) for id in range(1, 5)]


class Pair:
    """The primary w1, the secondary w2, and the stream between them."""

    def __init__(self, directory: Path) -> None:
        self.requests: list[str | None] = []
        self.is_cut = False
        self._sent = asyncio.Event()
        self.primary, self.secondary = (
            Shards(name, directory / name, SystemClock(), StateSettings(), SETTINGS, lambda now: True, lambda _: None)
            for name in ("w1", "w2")
        )

    async def start(self) -> None:
        for host, role in ((self.secondary, ReplicaRole.IN_SYNC), (self.primary, ReplicaRole.PRIMARY)):
            host.attach(self)
            host.follow([replace(view, role=role, is_initialized=False) for view in VIEWS], {}, 0)
            while not all(shard.is_open for shard in host.shards):
                await host.changed()
            host.follow([replace(view, role=role) for view in VIEWS], {}, 0)
        self.primary.on_connected("w2")
        await self.until(lambda: all(shard.may_read() for shard in self.primary.shards))

    def follow(self, peers: object) -> None:
        pass

    def open_peers(self) -> tuple[str, ...]:
        return ()

    def send(self, node_id: str, message: ShardMessage, *, is_response: bool) -> None:
        self._sent.set()
        call_soon = asyncio.get_running_loop().call_soon
        if is_response:
            call_soon(self.primary.on_message, "w2", message, True)
            return
        self.requests.append(message.WhichOneof("message"))
        if not self.is_cut:
            call_soon(self.secondary.on_message, "w1", message, False)

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._sent.clear()
            await self._sent.wait()

    async def until_idle(self) -> None:
        self.requests.clear()
        await self.until(lambda: self.requests[-4:] == ["renew_leases"] * 4)


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    await pair.primary.close()
    await pair.secondary.close()


async def test_shards_share_syncs_and_lease_renewals(pair: Pair) -> None:
    """Concurrent writes take one sync per worker. Once the secondary has applied them, only renewals are sent."""
    await pair.start()
    await pair.until_idle()
    await asyncio.gather(*(shard.submit(Effects(user="ann").SerializeToString()) for shard in pair.primary.shards * 3))
    assert (pair.primary.commits.syncs, pair.secondary.commits.syncs) == (1, 1)
    await pair.until_idle()
    assert all(shard.reader and shard.reader.applied() == 3 for shard in pair.secondary.shards)


async def test_silent_secondary_is_reported(pair: Pair) -> None:
    """Idle primaries stop serving reads and report the lag, and withdraw the report when the secondary returns."""
    await pair.start()
    await pair.until_idle()
    pair.is_cut = True
    await pair.until(lambda: all(report.lagging for report in pair.primary.reports()))
    assert not any(shard.may_read() for shard in pair.primary.shards)
    pair.is_cut = False
    await pair.until_idle()
    assert not any(report.lagging for report in pair.primary.reports())


async def test_dropped_replica_grants_no_lease(pair: Pair) -> None:
    """Renewals cover only the shards that the secondary still follows."""
    await pair.start()
    await pair.until_idle()
    pair.secondary.follow([shard.view for shard in pair.secondary.shards[1:]], {}, 0)
    await pair.until(lambda: [shard.may_read() for shard in pair.primary.shards] == [False, True, True, True])
