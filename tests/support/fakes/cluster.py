"""A fake cluster: masters that serve the shard map, workers that serve the shards, and a real client."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.client import AsyncClusterClient, AsyncStateClient
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CoordinatorError
from tests.support.fakes.masters import ScriptedMaster, masters
from tests.support.fakes.state import FakeHost, FakeShard, FakeWorker, Rows, fake_workers


@dataclass(slots=True)
class World:
    """The cluster state that the fake masters report."""

    addresses: dict[str, str]
    shards: list[types_pb2.Shard]
    generation: int = 1
    error: CoordinatorError | None = None
    asked: asyncio.Event = field(default_factory=asyncio.Event)
    """Set whenever a master is asked for the shards."""

    def answer(self, request: Any) -> Any:
        if self.error is not None:
            return self.error
        self.asked.set()
        return cluster_pb2.ListShardsResponse(shards=self.shards, addresses=self.addresses, generation=self.generation)

    def move(self, primary: str, shard: int = 0) -> None:
        """Change a shard's primary in the masters' shard map."""
        self.generation += 1
        self.shards[shard].primary = primary
        self.shards[shard].epoch += 1


@dataclass(slots=True)
class Cluster:
    """The fake workers, the masters' view of them, and a client."""

    world: World
    master: ScriptedMaster
    workers: list[FakeWorker]
    connection: AsyncClusterClient

    @property
    def client(self) -> AsyncStateClient:
        return self.connection.state

    @property
    def shards(self) -> list[FakeShard]:
        return [shard for worker in self.workers for shard in worker.host.shards]


@asynccontextmanager
async def cluster(*hosts: FakeHost, settings: StateSettings | None = None) -> AsyncIterator[Cluster]:
    """Run a fake cluster whose shard map is derived from the hosts' shards."""
    async with fake_workers(*hosts, settings=settings) as workers:
        shards: dict[int, types_pb2.Shard] = {}
        for worker in workers:
            for shard in worker.host.shards:
                known = shards.setdefault(
                    shard.shard_id, types_pb2.Shard(id=shard.shard_id, lo=shard.lo, hi=shard.hi % HASH_SPACE, epoch=1)
                )
                known.in_sync.append(worker.node_id)
                if shard.is_primary:
                    known.primary = worker.node_id
        world = World({worker.node_id: worker.address for worker in workers}, list(shards.values()))
        async with masters(world.answer) as [master]:
            async with AsyncClusterClient([master.address], timeout_s=5.0, rng=random.Random(1)) as client:
                yield Cluster(world, master, workers, client)


def one_shard() -> FakeHost:
    return FakeHost(FakeShard(Rows()))


def two_replicas() -> tuple[FakeHost, FakeHost]:
    """Build two hosts that share one shard's rows. The first is the primary."""
    rows = Rows()
    second = FakeShard(rows, node_id="w2")
    second.is_primary = second.is_serving = False
    return FakeHost(FakeShard(rows)), FakeHost(second)


def promote(cluster_: Cluster, to: int, *, told: bool = True) -> None:
    """Make worker number `to` the primary. Update the masters' shard map only if `told`."""
    for index, worker in enumerate(cluster_.workers):
        [shard] = worker.host.shards
        shard.is_primary = shard.is_serving = index == to
        shard.primary = cluster_.workers[to].place
        shard.epoch += 1
        worker.host.tell()
    if told:
        cluster_.world.move(cluster_.workers[to].node_id)
