"""A real worker with a full disk rejects writes, keeps serving reads, hands off its shards, and later recovers."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import AsyncClusterClient
from coordinator.client.state import AsyncStateClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.control.shards.failed_copies import AVOID_S
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.small_disk import fill, small_disk
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

WORKER_DISK_BYTES = 24 << 20
USERS = [f"user-{number}" for number in range(24)]
VALUE = bytes(20_000)


def eight_shards(config: ClusterConfig) -> ClusterConfig:
    """Use few shards, so that a small disk suffices, and repair them quickly."""
    return replace(config, placement=replace(config.placement, shards=8, repair_delay_s=1.0, move_cooldown_s=1.0))


async def written(client: AsyncStateClient, key: str) -> list[CoordinatorError]:
    """Write `key` for every user and return the errors."""
    outcomes = await asyncio.gather(*(client.put(user, key, VALUE) for user in USERS), return_exceptions=True)
    return [outcome for outcome in outcomes if isinstance(outcome, CoordinatorError)]


async def test_a_full_disk_of_a_worker_costs_no_state(tmp_path: Path) -> None:
    """Writes fail until the primaries move, reads never fail, and status warns. With space, the worker serves again."""
    full = tmp_path / "data" / "w1"
    with small_disk(full, WORKER_DISK_BYTES), Cluster(tmp_path, masters=1, workers=2, change=eight_shards) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=5.0) as connection:
            client = connection.state
            assert await written(client, "before") == []
            ballast = fill(full)
            give_up_at_s = time.monotonic() + WAIT_S
            rounds = 0
            while failed := await written(client, f"full-{rounds}"):
                assert all(await asyncio.gather(*(client.get(user, "before") for user in USERS)))
                assert time.monotonic() < give_up_at_s, failed[0]
                rounds += 1
            await asyncio.to_thread(wait_until, lambda: "w1 cannot write to" in problems_of(cluster), "told")
            primaries = {shard.primary for shard in cluster.client().shards.list().shards}
            assert primaries == {"w2"}
            ballast.unlink()
            await asyncio.to_thread(wait_until, lambda: "cannot write to" not in problems_of(cluster), "w1 can write")
            # The old leader would avoid w1 for AVOID_S, which the unit tests of the balancer check.
            await asyncio.to_thread(cluster.restart, "m1")
            await asyncio.to_thread(
                wait_until, lambda: serves_again(cluster), "w1 is primary of some again", AVOID_S + WAIT_S
            )
            assert await written(client, "after") == []
            for user in USERS:
                assert set(await client.get_many(user, ["before", "after"])) == {"before", "after"}
            assert "cannot write to" not in problems_of(cluster)


def problems_of(cluster: LocalCluster) -> str:
    """Return the warnings of `clusterctl status`."""
    with cluster.client() as client:
        return "; ".join(client.status().problems)


def serves_again(cluster: LocalCluster) -> bool:
    """Return whether every shard has two in-sync replicas and w1 is the primary of at least one."""
    with cluster.client() as client:
        shards = client.shards.list().shards
    return all(len(shard.in_sync) == 2 for shard in shards) and any(shard.primary == "w1" for shard in shards)
