"""Faults and planned operations to apply to a real cluster while clients are running."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

from coordinator.api import records
from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout
from tests.support.waiting import wait_until

GUEST = "w9"
"""An extra worker, not in the configuration, that joins and leaves."""

log = logging.getLogger(__name__)


def small(config: ClusterConfig) -> ClusterConfig:
    """Configure 16 shards with fast repair and rebalancing, so that a one-minute test exercises both."""
    placement = replace(config.placement, shards=16, repair_delay_s=3.0, move_cooldown_s=2.0)
    # With this many random kills, a shard could be quarantined by chance, which would end the test.
    return replace(config, placement=placement, moves=replace(config.moves, quarantine_workers=0))


class Faults:
    """Injects faults into a cluster's daemons. All daemons are running again after each fault."""

    def __init__(self, cluster: LocalCluster, seed: int) -> None:
        self.done: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = random.Random(f"faults {seed}")
        self._kinds: list[Callable[[], Awaitable[None]]] = []

    async def run(self, seconds: float) -> None:
        """Cycle through the faults in random order until the time is up and each has run at least once."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s or len(self.done) < len(self._every_kind()):
            if not self._kinds:
                self._kinds = self._every_kind()
                self._rng.shuffle(self._kinds)
            fault = self._kinds.pop()
            self.done[fault.__name__] += 1
            log.info("%.1f s left: %s", end_s - time.monotonic(), fault.__name__)
            await fault()
            await asyncio.sleep(self._rng.uniform(0.2, 2.0))

    def _every_kind(self) -> list[Callable[[], Awaitable[None]]]:
        return [
            self.kill_worker,
            self.kill_worker_briefly,
            self.pause_worker,
            self.restart_worker,
            self.drain_worker,
            self.join_or_leave,
            self.change_weight,
            self.kill_leader,
            self.stop_leader,
            self.kill_worker_and_leader,
            self.cut_shard,
            self.join_shards,
        ]

    def _worker(self) -> str:
        return self._rng.choice([name for name in self._cluster.worker_ids if self._runs(name)])

    def _runs(self, daemon_id: str) -> bool:
        return daemon_id in self._cluster.worker_ids and self._cluster.process(daemon_id).process_id is not None

    async def kill_worker(self) -> None:
        """Kill -9 a worker and restart it after a delay."""
        await self._kill(self._worker())

    async def kill_worker_briefly(self) -> None:
        """Kill a worker and restart it before it is declared dead."""
        worker = self._worker()
        self._cluster.kill(worker)
        self._cluster.start([worker])

    async def pause_worker(self) -> None:
        """Suspend a worker for a time that may be shorter or longer than its leases."""
        process_id = self._cluster.process(self._worker()).process_id
        assert process_id is not None
        os.kill(process_id, signal.SIGSTOP)
        try:
            await asyncio.sleep(self._rng.choice([0.5, 1.2, 2.5, 5.0]))
        finally:
            os.kill(process_id, signal.SIGCONT)

    async def restart_worker(self) -> None:
        """Stop a worker cleanly and restart it."""
        worker = self._worker()
        await asyncio.to_thread(self._cluster.stop, [worker])
        self._cluster.start([worker])

    async def drain_worker(self) -> None:
        """Drain a worker, then undrain it after a delay."""
        worker = self._worker()
        async with self.client() as client:
            await retried(lambda: client.nodes.drain(worker))
            await asyncio.sleep(self._rng.uniform(0.5, 4.0))
            await retried(lambda: client.nodes.undrain(worker))

    async def join_or_leave(self) -> None:
        """Add the guest worker, which starts a rebalance. If it is already running, drain and remove it."""
        if not self._runs(GUEST):
            await asyncio.to_thread(self._cluster.add_worker, GUEST)
            return
        async with self.client() as client:
            await retried(lambda: client.nodes.drain(GUEST))
        await asyncio.to_thread(leave, self._cluster, GUEST)

    async def change_weight(self) -> None:
        """Halve a worker's weight and then restore it, so that shards move away and back."""
        worker = self._worker()
        async with self.client() as client:
            await retried(lambda: client.nodes.set_weight(worker, 0.5))
            await asyncio.sleep(self._rng.uniform(0.5, 4.0))
            await retried(lambda: client.nodes.set_weight(worker, 1.0))

    async def kill_leader(self) -> None:
        """Kill -9 the leader and restart it after a delay."""
        await self._kill(await asyncio.to_thread(self._cluster.wait_leader))

    async def stop_leader(self) -> None:
        """Stop the leader cleanly, restart it and wait until it rejoins, as in a rolling restart."""
        leader = await asyncio.to_thread(self._cluster.wait_leader)
        await asyncio.to_thread(self._cluster.stop, [leader])
        self._cluster.start([leader])
        await asyncio.to_thread(self._cluster.wait_rejoined, leader)

    async def kill_worker_and_leader(self) -> None:
        """Kill a worker and the leader at the same time."""
        worker = self._worker()
        self._cluster.kill(worker)
        await self._kill(await asyncio.to_thread(self._cluster.wait_leader))
        self._cluster.start([worker])

    async def cut_shard(self) -> None:
        """Split a random shard. The masters refuse if it is moving or lacks a replica."""
        async with self.client() as client:
            shards = (await client.shards.list()).shards
            await retried(lambda: client.shards.split(self._rng.choice(shards).id), attempts=2)

    async def join_shards(self) -> None:
        """Merge two adjacent shards that are on the same workers, if there are any."""
        async with self.client() as client:
            shards = sorted((await client.shards.list()).shards, key=lambda shard: shard.lo)
            pairs = [pair for pair in itertools.pairwise(shards) if pair[0].in_sync == pair[1].in_sync]
            if pairs:
                lower, upper = self._rng.choice(pairs)
                await retried(lambda: client.shards.merge(lower.id, upper.id), attempts=2)

    def client(self) -> AsyncClusterClient:
        """Create an operator's client."""
        addresses = [master.grpc_address for master in self._cluster.config.masters]
        return AsyncClusterClient(addresses, credentials=self._cluster.credentials())

    async def _kill(self, daemon_id: str) -> None:
        self._cluster.kill(daemon_id)
        await asyncio.sleep(self._rng.uniform(0.0, 5.0))
        self._cluster.start([daemon_id])


class Operator:
    """Makes planned changes one at a time. Each method returns once it is done and all shards are replicated."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._client = cluster.client()

    def _shards(self) -> list[records.Shard]:
        return sorted(self._client.shards.list().shards, key=lambda shard: shard.lo)

    def _holds(self, worker_id: str) -> int:
        return sum(worker_id in shard.in_sync for shard in self._shards())

    def has_a_worker_join(self) -> None:
        """Add the guest worker and wait until it has its share."""
        self._cluster.add_worker(GUEST)
        wait_until(lambda: self._holds(GUEST), "the new worker has its first shard")
        wait_whole(self._cluster)

    def changes_a_weight(self) -> None:
        """Halve a worker's weight, wait for shards to move, and restore it."""
        name = self._cluster.worker_ids[0]
        before = self._holds(name)
        self._client.nodes.set_weight(name, 0.5)
        wait_until(lambda: self._holds(name) < before, f"{name} holds less")
        wait_whole(self._cluster)
        self._client.nodes.set_weight(name, 1.0)

    def drains_a_worker(self) -> None:
        """Drain a worker and refill it."""
        name = self._cluster.worker_ids[1]
        self._client.nodes.drain(name)
        wait_until(lambda: not self._holds(name), f"{name} is empty")
        wait_whole(self._cluster)
        self._client.nodes.undrain(name)
        wait_until(lambda: self._holds(name), f"{name} holds a shard again")
        wait_whole(self._cluster)

    def cuts_and_joins(self) -> None:
        """Split every fourth shard and merge the halves again, with rebalancing paused to keep them together."""
        self._client.change_settings(rebalance_paused=True)
        wait_whole(self._cluster)
        for shard in self._shards()[::4]:
            at = (shard.lo + (shard.hi or 1 << 64)) // 2
            self._client.shards.split(shard.id, at=at)
            wait_until(lambda at=at: any(one.lo == at for one in self._shards()), "it is cut")  # type: ignore[misc]
            wait_whole(self._cluster)
            lower, upper = next(pair for pair in itertools.pairwise(self._shards()) if pair[1].lo == at)
            self._client.shards.merge(lower.id, upper.id)
            wait_until(lambda at=at: all(one.lo != at for one in self._shards()), "it is joined")  # type: ignore[misc]
            wait_whole(self._cluster)
        self._client.change_settings(rebalance_paused=False)

    def restarts_every_worker(self) -> None:
        """Restart the workers one at a time, waiting until each holds its shards again."""
        for name in self._cluster.worker_ids:
            self._cluster.stop([name])
            self._cluster.start([name])
            self._cluster.wait_ready()
            wait_whole(self._cluster)

    def restarts_every_master(self) -> None:
        """Restart the masters one at a time, including the leader, waiting until each has rejoined."""
        for name in self._cluster.master_ids:
            self._cluster.stop([name])
            self._cluster.start([name])
            self._cluster.wait_rejoined(name)

    def has_a_worker_leave(self) -> None:
        """Drain, stop and remove the guest worker."""
        self._client.nodes.drain(GUEST)
        leave(self._cluster, GUEST)


async def retried(call: Callable[[], Awaitable[object]], attempts: int = 5) -> None:
    """Retry an operator's call, which may fail during a leader change. Log failures instead of raising."""
    for attempt in range(attempts):
        try:
            await call()
            return
        except CoordinatorError as error:
            log.info("attempt %d: %s", attempt, error)
            await asyncio.sleep(0.5)


def leave(cluster: LocalCluster, worker_id: str) -> None:
    """Wait until a draining worker is empty, stop it, and wait until the masters record that it has left."""

    def is_empty() -> bool:
        [view] = client.nodes.list(node_id=worker_id).nodes
        return not view.replicas and not view.jobs

    def has_left() -> bool:
        return all(view.node.state == "left" for view in client.nodes.list(node_id=worker_id).nodes)

    with cluster.client() as client:
        wait_until(is_empty, f"{worker_id} is empty")
        cluster.stop([worker_id])
        wait_until(has_left, f"{worker_id} has left")


def _unfinished(client: ClusterClient, replicas: int) -> list[str]:
    """Describe the under-replicated shards and the moves in progress."""
    shards = [
        f"shard {shard.id} epoch {shard.epoch}: primary {shard.primary}, in sync {list(shard.in_sync)}, joining "
        f"{list(shard.joining)}, absent {list(shard.absent)}"
        for shard in client.shards.list().shards
        if len(shard.in_sync) < replicas or shard.joining
    ]
    return shards + [f"move {move.id}: {move}".replace("\n", " ") for move in client.moves.list().moves]


def wait_whole(cluster: LocalCluster) -> None:
    """Wait until every shard is fully replicated and no moves are in progress."""
    left: list[str] = ["not asked yet"]

    def look() -> bool:
        nonlocal left
        left = _unfinished(client, cluster.config.placement.replicas)
        return not left

    # Each open client has a thread, and a campaign calls this hundreds of times.
    with cluster.client() as client:
        try:
            wait_until(look, "every shard has its replicas")
        except WaitTimeout as error:
            nodes = [str(node).replace("\n", " ") for node in client.nodes.list().nodes]
            raise AssertionError("\n".join([str(error), *left, *nodes])) from None
