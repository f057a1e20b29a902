"""Forty streaming users have one primary: what an operator sees, and how their shards move."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.traffic import find_busiest
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.common.rpc.state.types import Read
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import daemon_credentials
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.owners import neighbours, owner_of
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.crowd:app"
EXCHANGE_WAIT_S = 60 + WAIT_S


def configure(config: ClusterConfig) -> ClusterConfig:
    """Make w4 an instance. Without a cooldown, the planner would undo a move at once."""
    *holders, w4 = config.workers
    return replace(
        config,
        placement=replace(config.placement, shards=18, move_cooldown_s=0),
        worker=replace(config.worker, app=""),
        workers=(*(replace(each, app="") for each in holders), replace(w4, stateless=True)),
    )


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("busy"), APP, masters=3, workers=4, change=configure, slots=80) as running:
        wait_until(lambda: is_balanced(running.client()), "the shards are balanced")
        yield running


def is_balanced(client: ClusterClient) -> bool:
    return not client.shards.plan_rebalance().moves and not client.moves.list().moves


def ctl(cluster: LocalCluster, *words: str) -> str:
    done = run_clusterctl("--config", cluster.config_path, *words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def instance_client(cluster: LocalCluster) -> ClusterClient:
    """Return a client with the identity of w4, whose calls a secondary forwards."""
    leader = cluster.wait_leader()
    secondary = next(each for each in cluster.config.masters if each.id != leader)
    security = replace(cluster.config.security, directory=str(cluster.certificates))
    credentials = daemon_credentials(replace(cluster.config, security=security), Role.WORKER, "w4")
    return ClusterClient([secondary.grpc_address], credentials=credentials)


@contextmanager
def streaming(client: ClusterClient, users: Sequence[str], end: Path) -> Iterator[None]:
    """Stream a turn to each user, and check that every value arrives once, from the first attempt."""
    tasks = [client.tasks.submit("count", {"end": str(end)}, user=user) for user in users]
    with ThreadPoolExecutor(len(tasks)) as pool:
        streams = pool.map(lambda task: list(task.stream(3 * EXCHANGE_WAIT_S)), tasks)
        try:
            wait_until(lambda: all(task.get().outputs for task in tasks), "all turns stream")
            yield
        finally:
            end.touch()
        for task, values in zip(tasks, streams, strict=True):
            assert values == list(range(task.result(WAIT_S)))
            assert len(task.get().attempts) == 1


@contextmanager
def reading(client: ClusterClient, users: Sequence[str]) -> Iterator[None]:
    """Read the users' state as fast as possible, and check that no read fails."""
    keys = [f"key{number}" for number in range(100)]
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            for outcome in client.state.execute([Read(user, keys) for user in users]):
                assert not isinstance(outcome, CoordinatorError), outcome

    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            yield
        finally:
            stop.set()
        for reader in readers:
            reader.result()


@pytest.mark.smoke("moving shards")
def test_an_operator_finds_busy_shards_and_moves_them(cluster: LocalCluster, tmp_path: Path) -> None:
    """Streamed output shows as traffic. Moves with and without a copy last, even if the leader dies meanwhile."""
    client = cluster.client(timeout_s=WAIT_S)
    users = neighbours(client, "ann", 40)
    with streaming(client, users, tmp_path / "end"):
        wait_until(lambda: len(find_busiest(client.shards.list(with_stats=True)).shards) > 1, "rates are reported")
        assert set(ctl(cluster, "shards", "top").split()) & set(users)
        assert "which is uneven" in ctl(cluster, "rebalance", "status")
        with instance_client(cluster) as instance:
            all_stats = instance.shards.list(with_stats=True).stats
        assert any(stats.operations_per_s for stats in all_stats)
        assert not any(stats.busiest_users for stats in all_stats)

        busiest = find_busiest(client.shards.list(with_stats=True), limit=2).shards
        first, second = client.shards.list(shard_ids=[row.shard_id for row in busiest]).shards
        (secondary,) = set(first.in_sync) - {first.primary}
        (outsider,) = {"w1", "w2", "w3"} - set(second.in_sync)
        with pytest.raises(Refused, match="w4 is stateless"):
            client.shards.move(first.id, "w4")
        assert f"moved from {first.primary} to {secondary}" in ctl(cluster, "shards", "move", str(first.id), secondary)
        assert not client.shards.move(first.id, secondary).move_ids

        leader = cluster.wait_leader()
        started = client.shards.move(second.id, outsider, request_id="once")
        cluster.kill(leader)
        assert client.shards.move(second.id, outsider, request_id="once") == started
        wait_until(lambda: is_balanced(client), "the next leader finishes the moves")
        moved = client.shards.list(shard_ids=[first.id, second.id]).shards
        assert [shard.primary for shard in moved] == [secondary, outsider]


@pytest.mark.campaign
@pytest.mark.timeout(4 * EXCHANGE_WAIT_S)
def test_the_leader_names_a_busy_user_and_exchanges_busy_shards(cluster: LocalCluster, tmp_path: Path) -> None:
    """One user's load is named in the status, and that of many is spread, while no request fails."""
    client = cluster.client(timeout_s=WAIT_S)
    users = neighbours(client, "ann", 40)
    source = owner_of(client, "ann")
    counts = Counter(shard.primary for shard in client.shards.list().shards)
    with reading(client, ["ann"] * 40):
        wait_until(lambda: "user 'ann'" in str(client.status().problems), "ann is named", timeout_s=EXCHANGE_WAIT_S)
        with instance_client(cluster) as instance:
            assert "'ann'" not in str(instance.status())

    def is_spread() -> bool:
        return any(place.primary != source for place in client.shards.locate(users).locations)

    with streaming(client, users, tmp_path / "end"), reading(client, users):
        wait_until(is_spread, "a busy shard has another primary", timeout_s=EXCHANGE_WAIT_S)
        wait_until(lambda: is_balanced(client), "both moves have ended")
    assert Counter(shard.primary for shard in client.shards.list().shards) == counts
