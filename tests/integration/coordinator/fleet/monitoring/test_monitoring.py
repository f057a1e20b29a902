"""Metrics from handlers, dispatchers and psutil, through real masters to the client, the CLI and `/metrics`."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coordinator.client import ClusterClient
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.sections.monitoring import MonitoringSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.metrics.expression import parse
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.monitoring.frames import pack
from coordinator.fleet.monitoring.history import HOUR_MS, MINUTE_MS, History
from coordinator.fleet.monitoring.monitor import HISTORY_FILE
from coordinator.local.local_cluster import LocalCluster
from tests.integration.coordinator.fleet.tasks.test_task_api import Cli
from tests.support.cluster import Cluster, restart_with
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=2, replicas=1)
        return replace(config, placement=placement, monitoring=MonitoringSettings(interval_s=0.5))

    directory = tmp_path_factory.mktemp("monitoring")
    with Cluster(directory, workers=2, change=change) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT))
        patch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        restart_with(cluster, "w2", "--app", "tests.support.apps.metrics:app", "--stateless")
        cluster.start()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[ClusterClient]:
    with cluster.client() as client:
        wait_for(client, "slots == 20 and healthy_instances == 1 and busy_slots == 0 and cpu_percent >= 0")
        yield client


def wait_for(client: ClusterClient, condition: str, scope: str = "cluster", name: str = "") -> dict[str, float]:
    def probe() -> dict[str, float] | None:
        values = client.metrics.current(scope).get(name, {})
        return values if parse(condition).evaluate(values) else None

    return wait_until(probe, f"{condition} for {scope} {name}")


@pytest.mark.behaviour
@pytest.mark.smoke("metrics")
def test_a_task_shows_up_everywhere(
    cluster: LocalCluster, client: ClusterClient, capsys: pytest.CaptureFixture[str]
) -> None:
    """Handler metrics belong to the task's pool, and only the leader exports them."""
    client.tasks.submit("ask", {}, user="ann").result(timeout_s=WAIT_S)
    condition = "gpt_response_time == 6s and gpt_tokens_per_min > 0 and error_rate == 0 and gc_frequency > 0"
    wait_for(client, f"{condition} and active_users == 1 and network_latency > 0", "pool", "gpt")
    wait_for(client, "sla_percent == 100", "class", "P4")
    assert "gpt_response_time" not in client.metrics.current("pool")["tools"]

    leader = cluster.wait_leader()
    for master in cluster.config.masters:
        with urlopen(f"http://{master.http_address}/metrics") as response:
            families = {each.name: each.samples for each in text_string_to_metric_families(response.read().decode())}
        found = [(each.labels, each.value) for each in families.get("coordinator_pool_gpt_response_time", [])]
        assert found == ([({"pool": "gpt"}, 6_000)] if master.id == leader else [])
        with cluster.client([master.id]) as local:
            assert local.metrics.capacity("gpt").indicators[-1].level == "critical"
            wait_until(lambda: local.metrics.query("gpt_response_time"), "the history has it")

    cli = Cli(capsys)
    assert "Model latency 6.0s critical" in " ".join(cli("capacity show").split())
    assert "gpt_response_time 6.0s no data" in " ".join(cli("metrics show --by pool").split())
    assert json.loads(cli("metrics show slots --pool gpt -o json")) == {"gpt": {"slots": 10}}
    assert cli("metrics query gpt_response_time --node w2").endswith("6.0s")
    assert cli("metrics query gpt_response_time --pool gpt --since 5m --step 1s --csv").endswith(",6000.0")
    export = "metrics query gpt_response_time --pool gpt --since 300d --csv"
    assert cli(export).splitlines()[1] == cli(f"{export} --step 1m").splitlines()[1]
    assert "available: gpt, tools" in cli("metrics show --pool gtp", 1)
    assert "unknown pool" in cli("capacity show --pool gtp", 1)
    with pytest.raises(InvalidRequest, match="the start must come first"):
        client.metrics.query("demand", start_ms=2, end_ms=1)
    with pytest.raises(InvalidRequest, match="invalid step"):
        client.metrics.query("demand", step_s=float("nan"))


@pytest.mark.full
def test_resources_include_the_children_of_handlers(client: ClusterClient) -> None:
    """A handler's subprocess counts for its own instance, and not for another one on the same host."""
    before = wait_for(client, "memory_bytes > 0", "node", "w2")["memory_bytes"]
    task = client.tasks.submit("burn", {})
    wait_for(client, f"memory_bytes > {before} + 190MiB and busy_slots == 1", "node", "w2")

    def is_busiest() -> bool:
        nodes = client.metrics.current("node")
        return nodes["w2"]["cpu_percent"] > 3 * nodes["w1"]["cpu_percent"] > 0

    wait_until(is_busiest, "w2 uses far more CPU than w1")
    task.cancel()


@pytest.mark.full
def test_demand_without_instances_and_history_survive_a_failover(
    cluster: LocalCluster, client: ClusterClient, capsys: pytest.CaptureFixture[str]
) -> None:
    """The old leader returns with a corrupt history, copies that of the others, and can plan from it."""
    cluster.stop(["w2"])
    for _ in range(3):
        client.tasks.submit("ask", {})
    values = wait_for(client, "demand == 3 and slots == 0 and healthy_instances == 0", "pool", "gpt")
    assert "utilization" not in values

    old = cluster.wait_leader()
    cluster.kill(old)
    new = cluster.wait_leader(other_than=old)
    wait_for(client, "demand == 3 and shards_unavailable == 0")
    assert 10 in dict(client.metrics.query("slots", scope="pool", step_s=0.5)["gpt"]).values()

    data = cluster.directory / cluster.config.data_directory
    start_ms = (int(time.time()) // 3600 - 3) * HOUR_MS
    minutes = range(start_ms, start_ms + HOUR_MS, MINUTE_MS)
    usage = {"active_users": 5, "total_instances": 1, "slot_utilization": 70, "busy_slots": 70}
    usage |= {"request_rate": 7, "service_time": 10_000, "plan_workers": 1, "plan_cores": 2}
    usage |= {"shard_workers": 1, "shard_copies": 1}
    history = History(data / new / HISTORY_FILE)
    history.restore("cluster", MINUTE_MS, [pack("cluster", at_ms, {"": usage}) for at_ms in minutes])
    history.restore("pool", MINUTE_MS, [pack("pool", at_ms, {"gpt": usage}) for at_ms in minutes])
    history.close()
    for path in (data / old).glob(f"{HISTORY_FILE}*"):
        path.write_bytes(b"garbage" * 1_000)
    cluster.start([old, "w2"])
    with cluster.client([old]) as local:
        wait_until(lambda: local.metrics.plan(100).measured, "it has copied the history")
    address = next(master.grpc_address for master in cluster.config.masters if master.id == old)
    assert "Pool gpt alone: 20 workers" in Cli(capsys)(f"--address {address} capacity plan --users 100")
