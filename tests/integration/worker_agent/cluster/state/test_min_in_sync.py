"""The guarantee of `[state] min_in_sync = 2` on real workers: a write is on two disks when it is acknowledged."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, TooFewReplicas
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S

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
