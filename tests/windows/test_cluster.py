"""Three masters and their workers, as processes and as services."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import win32service

from coordinator.cli.main import run
from coordinator.client import ClusterClient
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.app import EXAMPLE_APP
from coordinator.local.local_cluster import LocalCluster
from coordinator.windows import counters, manager
from coordinator.windows.model import LOG_NAME
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from tests.windows.support import clusterctl, installed, needs_real_windows

pytestmark = [pytest.mark.windows, pytest.mark.timeout(10 * WAIT_S)]


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        workers=tuple(replace(worker, app=EXAMPLE_APP, pools=("gpt",)) for worker in config.workers),
        # Under Wine, the imports of a new leader can take longer than the default election timeout.
        raft=replace(config.raft, election_timeout_s_min=1.5, election_timeout_s_max=3.0),
        placement=replace(config.placement, shards=4, move_cooldown_s=0),
        provisioner=replace(config.provisioner, kind="windows-service"),
        scaling=replace(config.scaling, pools=(PoolScalingSettings("gpt", instances_min=0, instances_max=3),)),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with Cluster(tmp_path_factory.mktemp("with-spaces") / "a cluster", workers=2, change=configure) as cluster:
        cluster.start(["m1", "m2", "w1"])
        with (
            installed("m3", "master", "--id", "m3", config=cluster.config_path),
            installed("w2", "worker", "--id", "w2", config=cluster.config_path),
        ):
            cluster.wait_leader()
            # Only the tests change the desired size.
            wait_until(lambda: run(["--config", str(cluster.config_path), "scale", "pause", "gpt"]) == 0, "the pause")
            yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    client = cluster.client(timeout_s=WAIT_S)
    wait_until(lambda: all(len(each.in_sync) == 2 for each in client.shards.list().shards), "two replicas")
    wait_until(lambda: {"w1", "w2"} <= set(client.tasks.catalog().instances), "the app is registered")
    return client


def chat(client: ClusterClient, user: str) -> str:
    return str(client.tasks.submit("chat", {"message": "雪"}, user=user).result(WAIT_S))


def make_leader(cluster: LocalCluster, client: ClusterClient, master_id: str) -> None:
    wait_until(lambda: cluster.wait_leader() == master_id or client.masters.transfer(master_id), "the transfer")


def log_of(service_id: str) -> str:
    return Path(manager.read(service_id).directory, LOG_NAME).read_text("utf-8")


def test_a_stopping_master_service_transfers_leadership(cluster: LocalCluster, client: ClusterClient) -> None:
    """The service also reloads its configuration, and starts again."""
    cluster.wait_rejoined("m3")
    clusterctl("windows", "reload", "m3")
    wait_until(lambda: "SIGHUP: reloaded" in log_of("m3"), "m3 reloads")
    make_leader(cluster, client, "m3")
    clusterctl("windows", "stop", "m3")
    assert "lost leadership" in log_of("m3").partition("__main__: stopping")[2]
    assert "leadership transfer failed" not in log_of("m3")
    cluster.wait_leader(other_than="m3")
    clusterctl("windows", "start", "m3")


def test_a_stopping_worker_service_hands_off_its_shards(client: ClusterClient) -> None:
    """The conversation continues on the other worker."""
    wait_until(lambda: any(each.primary == "w2" for each in client.shards.list().shards), "w2 is a primary")
    assert chat(client, "bob").startswith("Message 1:")
    assert run(["windows", "install", "worker", "--id", "w2"]) == 1
    wait_until(lambda: all(len(each.in_sync) == 2 for each in client.shards.list().shards), "w1 is in sync")
    clusterctl("windows", "stop", "w2")
    assert "worker w2 ended: left" in log_of("w2")
    assert {shard.primary for shard in client.shards.list().shards} == {"w1"}
    assert chat(client, "bob").startswith("Message 2:")
    clusterctl("windows", "start", "w2")
    wait_until(lambda: log_of("w2").count("worker w2 ready") == 2, "w2 restarts")


def test_the_autoscaler_creates_and_removes_services(client: ClusterClient) -> None:
    """The instance serves its pool, appears in the counters, and is not started by Windows."""
    # The pool may have started an instance while w1 or w2 was not running.
    client.scaling.set_size("gpt", 2)
    wait_until(lambda: not client.instances.list().instances, "only w1 and w2 serve the pool")
    before = manager.states().keys()
    client.scaling.set_size("gpt", 3)
    try:
        samples = counters.samples(client)
        wait_until(lambda: next(samples).get("gpt", {}).get("instances") == 3, "three healthy instances")
        (instance,) = manager.states().keys() - before
        with manager.open_service(instance) as handle:
            assert win32service.QueryServiceConfig(handle)[1] == win32service.SERVICE_DEMAND_START
    finally:
        client.scaling.set_size("gpt", 2)
        wait_until(lambda: not client.instances.list().instances, "the instance is removed")
    # `before` may hold the service of that earlier instance, which is removed after its record.
    wait_until(lambda: instance not in manager.states(), "the service is removed")


def test_joined_worker_service(client: ClusterClient) -> None:
    """A worker joins with a token that is not stored."""
    token, addresses = client.join_tokens.create()
    with installed("w3", "worker", "--id=w3", f"--join={addresses}", f"--token={token.encode()}", "--stateless"):
        wait_until(lambda: "w3" in {view.node.id for view in client.nodes.list().nodes}, "w3 joins")
        assert token.encode() not in str(vars(manager.read("w3")))


@needs_real_windows
def test_performance_counters(cluster: LocalCluster) -> None:
    """Windows' own tool finds the pool's counters."""
    clusterctl("--config", cluster.config_path, "certs", "issue", "--role", "reader", "--id", "counters")
    with installed("counters", "counters", config=cluster.config_path):
        query = 'typeperf -qx "Fleet Coordinator"'
        wait_until(lambda: r"(gpt)\Active Instances" in subprocess.getoutput(query), "the counters appear")


def test_a_conversation_survives_failover(cluster: LocalCluster, client: ClusterClient) -> None:
    """The leader and a worker are killed together. This test must be the last."""
    cluster.wait_rejoined("m3")
    make_leader(cluster, client, "m1")
    locations = client.shards.locate(f"user{number}" for number in range(100)).locations
    user = next(each.key for each in locations if each.primary == "w1")
    assert chat(client, user).startswith("Message 1:")
    cluster.kill("m1")
    cluster.kill("w1")
    cluster.wait_leader(other_than="m1")
    assert chat(client, user).startswith("Message 2:")
    clusterctl("windows", "stop", "w2")
    assert not cluster.stop(["m2"])
    assert cluster.process("m2").exit_status == 0
