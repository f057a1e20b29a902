"""Three masters and their workers, as processes and as services."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import replace

import pytest
import win32service

from coordinator.autoscaling.settings import PoolScalingSettings
from coordinator.cli.main import run
from coordinator.client import ClusterClient
from coordinator.config.settings import ClusterConfig
from coordinator.dev.app import EXAMPLE_APP
from coordinator.dev.local_cluster import LocalCluster, wait_until
from coordinator.windows import counters, manager
from coordinator.windows.model import LOG_NAME
from tests.windows.support import WAIT_S, clusterctl, installed, needs_real_windows

pytestmark = pytest.mark.timeout(600)


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        workers=tuple(replace(worker, app=EXAMPLE_APP, pools=("gpt",)) for worker in config.workers),
        placement=replace(config.placement, shards=4),
        provisioner=replace(config.provisioner, kind="windows-service"),
        scaling=replace(config.scaling, pools=(PoolScalingSettings("gpt", instances_min=0, instances_max=3),)),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("with-spaces") / "a cluster", workers=2, change=configure) as cluster:
        cluster.start()
        cluster.wait_ready(WAIT_S)
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    client = cluster.client(timeout_s=WAIT_S)
    wait_until(lambda: client.tasks.catalog().instances, WAIT_S, "the app is registered")
    return client


def chat(client: ClusterClient, user: str) -> str:
    return str(client.tasks.submit("chat", {"message": "雪"}, user=user).result(WAIT_S))


def test_a_conversation_survives_failover(cluster: LocalCluster, client: ClusterClient) -> None:
    """The leader and the user's primary are killed together, and later restart from their files."""
    assert chat(client, "ann").startswith("Message 1:")
    leader, primary = cluster.wait_leader(), client.shards.locate(["ann"]).locations[0].primary
    cluster.kill(leader)
    cluster.kill(primary)
    cluster.wait_leader(WAIT_S, other_than=leader)
    assert chat(client, "ann").startswith("Message 2:")
    cluster.start()
    cluster.wait_ready(WAIT_S)
    cluster.wait_rejoined(leader, WAIT_S)


def test_the_autoscaler_creates_and_removes_services(client: ClusterClient) -> None:
    """The instance serves its pool, appears in the counters, and is not started by Windows."""
    before = manager.states().keys()
    client.scaling.set_size("gpt", 3)
    try:
        samples = counters.samples(client)
        wait_until(lambda: next(samples).get("gpt", {}).get("instances") == 3, WAIT_S, "three healthy instances")
        (instance,) = manager.states().keys() - before
        with manager.open_service(instance) as handle:
            assert win32service.QueryServiceConfig(handle)[1] == win32service.SERVICE_DEMAND_START
    finally:
        client.scaling.set_size("gpt", 0)
        wait_until(lambda: not client.instances.list().instances, WAIT_S, "the instance is removed")
    wait_until(lambda: manager.states().keys() == before, WAIT_S, "the service is removed")


def test_worker_service(cluster: LocalCluster, client: ClusterClient) -> None:
    """A worker stops gracefully, both as a process and as a service, and hands off its shards."""
    assert not cluster.stop(["w2"])
    assert cluster.process("w2").exit_status == 0
    with installed("w2", "worker", "--id", "w2", config=cluster.config_path) as directory:
        wait_until(lambda: any(each.primary == "w2" for each in client.shards.list().shards), WAIT_S, "w2 is a primary")
        assert chat(client, "bob").startswith("Message 1:")
        assert run(["service", "install", "worker", "--id", "w2"]) == 1
        clusterctl("service", "stop", "w2")
        assert "worker w2 ended: left" in (directory / LOG_NAME).read_text("utf-8")
        assert {shard.primary for shard in client.shards.list().shards} == {"w1"}
        assert chat(client, "bob").startswith("Message 2:")
    assert run(["service", "start", "w2"]) == 1


def test_joined_worker_service(client: ClusterClient) -> None:
    """A worker joins with a token that is not stored."""
    token, addresses = client.join_tokens.create()
    with installed("w3", "worker", "--id=w3", f"--join={addresses}", f"--token={token.encode()}", "--stateless"):
        wait_until(lambda: "w3" in {view.node.id for view in client.nodes.list().nodes}, WAIT_S, "w3 joins")
        assert token.encode() not in str(vars(manager.read("w3")))


def test_master_service(cluster: LocalCluster, client: ClusterClient) -> None:
    """A master service takes over a process's data, and transfers leadership when it stops."""
    assert not cluster.stop(["m3"])
    assert cluster.process("m3").exit_status == 0
    with installed("m3", "master", "--id", "m3", config=cluster.config_path) as directory:
        cluster.wait_rejoined("m3", WAIT_S)
        wait_until(lambda: client.masters.transfer("m3") and cluster.wait_leader() == "m3", WAIT_S, "m3 leads")
        clusterctl("service", "reload", "m3")
        clusterctl("service", "stop", "m3")
        assert "stopping" in (log := (directory / LOG_NAME).read_text("utf-8"))
        assert "leadership transfer failed" not in log
        cluster.wait_leader(WAIT_S, other_than="m3")


@needs_real_windows
def test_performance_counters(cluster: LocalCluster) -> None:
    """Windows' own tool finds the pool's counters."""
    clusterctl("--config", cluster.config_path, "certs", "issue", "--role", "reader", "--id", "counters")
    with installed("counters", "counters", config=cluster.config_path):
        query = 'typeperf -qx "Fleet Coordinator"'
        wait_until(lambda: r"(gpt)\Active Instances" in subprocess.getoutput(query), WAIT_S, "the counters appear")
