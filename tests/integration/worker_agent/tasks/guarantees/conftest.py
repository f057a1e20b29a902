"""A cluster whose shard workers run no handlers, so that an owner and an instance can fail separately."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import APP, Gate
from tests.support.app_cluster import app_cluster
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S, wait_until

POOLS = (
    PoolSettings("default", cross_user_instances=True),
    PoolSettings("reserved", reserved_slots=1),
    PoolSettings("paced", background_per_s=0.01),
    PoolSettings("small", waiting_max=20),
    PoolSettings("ejecting", "round_robin", slow_start_s=0),
)


def configure(config: ClusterConfig) -> ClusterConfig:
    """Make w1 and w2 hold the shards. w3 serves every pool, and w4 only `default`, `wide` and `ejecting`."""
    w1, w2, w3, w4 = config.workers
    instances = replace(w3, stateless=True), replace(w4, stateless=True, pools=("default", "wide", "ejecting"))
    return replace(
        config,
        worker=replace(config.worker, app=""),
        workers=(replace(w1, app=""), replace(w2, app=""), *instances),
        tasks=replace(config.tasks, pools=POOLS, lease_s=WAIT_S),
    )


def healthy_workers(client: ClusterClient) -> set[str]:
    return {view.node.id for view in client.nodes.list().nodes if view.metrics.health == "healthy"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, workers=4, change=configure) as running:
        client = running.client()
        wait_until(lambda: len(spread_users(client)) == 2, "both shard workers own users")
        # Instances start degraded. Both get tasks then, but once one is healthy, the other gets none until it is too.
        wait_until(lambda: {"w3", "w4"} <= healthy_workers(client), "both instances are healthy")
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture
def gate(client: ClusterClient, tmp_path: Path) -> Iterator[Gate]:
    gate = Gate(client, str(tmp_path / "gate"))
    yield gate
    gate.open("all")
