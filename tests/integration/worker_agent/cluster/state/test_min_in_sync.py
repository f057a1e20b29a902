"""The guarantee of `[state] min_in_sync = 2` on real workers: a write is on two disks when it is acknowledged."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig, PlacementSettings
from coordinator.common.model.errors import CoordinatorError, TooFewReplicas
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

USERS = [f"user-{number}" for number in range(40)]


def two_copies(config: ClusterConfig) -> ClusterConfig:
    """Use eight shards and require two in-sync replicas for a write."""
    placement = replace(config.placement, shards=8)
    return replace(config, placement=placement, state=replace(config.state, min_in_sync=2))


async def test_two_workers_may_die_at_once_after_an_acknowledgement(tmp_path: Path) -> None:
    """Writes continue after one of three workers dies, and survive if a second dies right after acknowledging them."""
    with Cluster(tmp_path, masters=1, workers=3, change=two_copies) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as connection:
            client = connection.state
            is_over = asyncio.Event()
            acknowledged: dict[str, bytes] = {}

            async def work(user: str) -> None:
                number = 0
                while not is_over.is_set():
                    number += 1
                    await client.put(user, "number", b"%d" % number)
                    acknowledged[user] = b"%d" % number

            working = [asyncio.ensure_future(work(user)) for user in USERS]
            while len(acknowledged) < len(USERS):
                await asyncio.wait(working, timeout=0.05)
            cluster.kill("w1")
            # The second write from now starts after the kill, so it is acknowledged without w1.
            before = dict(acknowledged)
            while any(int(acknowledged[user]) < int(before[user]) + 2 for user in USERS):
                done, _ = await asyncio.wait(working, timeout=0.05)
                for task in done:
                    task.result()
            cluster.kill("w2")
            last = dict(acknowledged)
            is_over.set()
            for task in working:
                task.cancel()
            await asyncio.gather(*working, return_exceptions=True)
            for user in USERS:
                entry = await client.get(user, "number")
                assert entry is not None
                assert int(entry.value) >= int(last[user]), f"{user} has lost what was acknowledged"
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=2.0) as connection:
            client = connection.state
            # Until the masters detect the second failure, a write is accepted and waits, so its outcome is unknown.
            # After that, writes fail with a definite error. No write is acknowledged in either phase.
            refused: CoordinatorError | None = None
            while not isinstance(refused, TooFewReplicas):
                with pytest.raises(CoordinatorError) as caught:
                    await client.put(USERS[0], "number", b"0")
                refused = caught.value


def test_by_default_three_workers_acknowledge_no_write_on_one_disk(tmp_path: Path) -> None:
    """The file names neither `replicas` nor `min_in_sync`. Until the others start, one worker serves alone."""

    def without_replicas(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=PlacementSettings(shards=1))

    with Cluster(tmp_path, masters=1, workers=3, change=without_replicas) as cluster:
        cluster.start(["m1", "w1"])
        client = cluster.client()
        client.state.put("ann", "key", b"alone")
        cluster.start(["w2", "w3"])
        wait_until(lambda: client.status().settings.min_in_sync == 2, "a write needs two replicas")
        assert len(client.shards.list().shards[0].in_sync) == 3

        cluster.kill("w3")
        client.state.put("ann", "key", b"on two disks")
        cluster.kill("w2")
        wait_until(lambda: len(client.shards.list().shards[0].in_sync) == 1, "one replica is left")
        with pytest.raises(TooFewReplicas):
            cluster.client(timeout_s=2.0).state.put("ann", "key", b"on one disk")
