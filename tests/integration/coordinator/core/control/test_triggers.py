"""Automatic resharding on real workers with the specified limits, triggered by user count and by membership.

The third trigger, memory, cannot differ between workers on one machine. It is covered by
tests/unit/coordinator/core/control/test_sizes.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import AsyncClusterClient
from coordinator.client.state import AsyncStateClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.state.types import Delete, Put, Read, Request, Write
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until

USERS_MAX = 1_200
"""The default limit."""
BATCH = 400


def one_shard(config: ClusterConfig) -> ClusterConfig:
    """Start with one shard, and merge small shards quickly."""
    assert config.placement.users_max == USERS_MAX
    return replace(config, placement=replace(config.placement, shards=1, merge_after_s=3.0, move_cooldown_s=1.0))


def users_of_shards(cluster: LocalCluster) -> list[int]:
    """Return the last reported user count of each shard, sorted. Shards without a report are omitted."""
    return sorted(stat.users for stat in cluster.client().shards.list(with_stats=True).stats)


async def do(client: AsyncStateClient, operations: Iterable[Request]) -> None:
    """Execute the operations in batches, and raise the first error."""
    waiting = list(operations)
    for start in range(0, len(waiting), BATCH):
        for outcome in await client.execute(waiting[start : start + BATCH]):
            if isinstance(outcome, CoordinatorError):
                raise outcome


async def work(client: AsyncStateClient, until: asyncio.Event) -> int:
    """Write and read until `until` is set, and return the number of rounds. Raise the first error."""
    count = 0
    while not until.is_set():
        user = f"user-{count * 7 % USERS_MAX}"
        written = await client.put(user, "seen", b"%d" % count)
        entry = await client.get(user, "seen")
        assert entry is not None
        assert (entry.value, entry.version) == (b"%d" % count, written.version)
        count += 1
    return count


@pytest.mark.full
async def test_shard_splits_and_merges_with_its_user_count(tmp_path: Path) -> None:
    """A shard holds 1,200 users, splits at the median on the next one, and merges when few remain. No request fails."""
    with Cluster(tmp_path, masters=1, workers=2, change=one_shard) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as connection:
            client = connection.state
            names = [f"user-{number}" for number in range(USERS_MAX + 1)]
            await do(client, (Write(name, [Put("name", name.encode())]) for name in names[:USERS_MAX]))

            def wait_users(*expected: int) -> None:
                wait_until(lambda: users_of_shards(cluster) == list(expected), f"shards of {expected} users")

            await asyncio.to_thread(wait_users, USERS_MAX)
            await asyncio.sleep(5)  # Two more stats reports must not trigger a split.
            assert users_of_shards(cluster) == [USERS_MAX]
            until = asyncio.Event()
            working = asyncio.create_task(work(client, until))
            await client.put(names[-1], "name", b"one too many")
            await asyncio.to_thread(wait_users, USERS_MAX // 2, USERS_MAX // 2 + 1)
            moves = cluster.client().moves.list(include_ended=True).moves
            [cut] = [move for move in moves if move.kind == "split"]
            assert cut.phase == "done"
            assert cut.reason == "1201 users exceed the limit of 1200"
            for start in range(0, len(names), BATCH):
                part = names[start : start + BATCH]
                outcomes = await client.execute([Read(name, ["name"]) for name in part])
                for name, outcome in zip(part, outcomes, strict=True):
                    assert not isinstance(outcome, CoordinatorError), name
                    assert len(outcome.entries) == 1, name  # type: ignore[union-attr]
            until.set()
            assert await working > 10
            await do(client, (Write(name, [Delete("name"), Delete("seen")]) for name in names[100:]))
            left = 100
            await asyncio.to_thread(wait_users, left)
            [whole] = cluster.client().shards.list().shards
            # A manual split without a split point also uses the median. The halves merge again later.
            await asyncio.to_thread(cluster.client().shards.split, whole.id)
            await asyncio.to_thread(wait_users, left // 2, left // 2)
        assert cluster.stop() == []


@pytest.mark.full
def test_membership_moves_shards(tmp_path: Path) -> None:
    """Adding a worker, changing its weight and draining it each trigger moves, which all complete."""

    def small(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=24, move_cooldown_s=0.0, repair_delay_s=1.0))

    with Cluster(tmp_path, masters=1, workers=2, change=small) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()

        def held() -> dict[str, int]:
            names = [name for shard in client.shards.list().shards for name in shard.in_sync]
            return {name: names.count(name) for name in ("w1", "w2", "w3")}

        def is_still() -> bool:
            shards = client.shards.list().shards
            return not client.moves.list().moves and all(len(shard.in_sync) == 2 for shard in shards)

        assert held() == {"w1": 24, "w2": 24, "w3": 0}
        cluster.add_worker("w3")
        wait_until(lambda: is_still() and 14 <= held()["w3"] <= 18, "the new worker has its third")
        client.nodes.set_weight("w3", 0.25)
        wait_until(lambda: is_still() and 4 <= held()["w3"] <= 8, "it has less with less weight")
        client.nodes.drain("w3")
        wait_until(lambda: is_still() and held()["w3"] == 0, "it is empty")
        reasons = {move.reason for move in client.moves.list(include_ended=True).moves}
        assert "w3 is draining" in reasons
        assert cluster.stop() == []
