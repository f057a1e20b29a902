"""Balancers and health checks route tasks between three real workers."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from coordinator.cli.main import run
from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig, ConsulSettings, DiscoverySettings
from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS
from coordinator.local.consul_agent import ConsulAgent
from coordinator.local.local_cluster import LocalCluster
from tests.support.apps import routing as routing_app
from tests.support.cluster import Cluster
from tests.support.servers.consul import set_maintenance
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.behaviour

WORKERS = {"w1", "w2", "w3"}


def configure(config: ClusterConfig) -> ClusterConfig:
    """Run the routing app with frequent probes, and give w1 four times the weight of the others."""
    pools = [PoolSettings(name, cast(Any, name), slow_start_s=0, ejected_percent_max=10) for name in ALGORITHMS]
    pools.append(PoolSettings("ejection", "round_robin", slow_start_s=0))
    app = f"{routing_app.__name__}:app"
    return replace(
        config,
        placement=replace(config.placement, shards=1),
        tasks=replace(config.tasks, pools=tuple(pools), backoff_s=0),
        health=HealthSettings(application_interval_s=0.2, application_timeout_s=1, dependencies_interval_s=0.2),
        workers=tuple(replace(each, app=app, weight=4 if each.id == "w1" else 1) for each in config.workers),
    )


class Fleet:
    """Submits tasks, injects faults and reads health."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.client = cluster.client()

    def route(self, pool: str, count: int, sleep_s: float = 0, **options: Any) -> list[str]:
        """Run tasks one at a time, each for another user, and return the workers that completed them."""
        ids = {self.cluster.process(each).process_id: each for each in self.cluster.worker_ids}
        tasks = (self.client.tasks.submit(pool, {"sleep_s": sleep_s}, user=f"u{n}", **options) for n in range(count))
        return [ids[task.result(WAIT_S)] for task in tasks]

    @contextmanager
    def fault(self, name: str, *workers: str) -> Iterator[None]:
        paths = [self.cluster.directory / f"{name}.{self.cluster.process(each).process_id}" for each in workers]
        for path in paths:
            path.touch()
        try:
            yield
        finally:
            for path in paths:
                path.unlink()

    def instances(self, pool: str) -> list[Any]:
        return [each for summary in self.client.pools.list() if summary.name == pool for each in summary.instances]

    def wait_routing(self, pool: str = "round_robin", **excluded: str) -> None:
        """Wait until the dispatcher excludes exactly these workers, for reasons with these prefixes."""

        def matches() -> bool:
            reasons = {each.id: each.excluded_reason or "routable" for each in self.instances(pool)}
            return all(reasons.get(each, "").startswith(excluded.get(each, "routable")) for each in WORKERS)

        wait_until(matches, f"{pool} excludes {excluded}")

    def wait_verdict(self, status: str, *workers: str) -> None:
        def matches() -> bool:
            return set(workers) <= {
                each.node.id for each in self.client.nodes.list().nodes if each.metrics.health == status
            }

        wait_until(matches, f"{workers} are {status}")

    def health(self, worker: str) -> tuple[int, dict[str, Any]]:
        address = self.client.nodes.list(node_id=worker).nodes[0].node.http_address
        try:
            response = urllib.request.urlopen(f"http://{address}/health", timeout=WAIT_S)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.load(response)


@contextmanager
def start_fleet(directory: Path, workers: int, discovery: DiscoverySettings | None = None) -> Iterator[Fleet]:
    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(directory, masters=1, workers=workers, discovery=discovery, change=configure) as cluster,
    ):
        patch.setenv(routing_app.FAULTS_VARIABLE, str(directory))
        patch.setenv("PYTHONPATH", str(ROOT))
        cluster.start()
        yield Fleet(cluster)


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with start_fleet(tmp_path_factory.mktemp("balancing"), 3) as fleet:
        fleet.cluster.wait_ready()
        for pool in (*ALGORITHMS, "ejection"):
            fleet.wait_routing(pool)
        yield fleet


@pytest.fixture
def fleet(started: Fleet) -> Fleet:
    started.wait_verdict("healthy", *WORKERS)
    started.wait_routing()
    return started


def test_round_robin_takes_turns(fleet: Fleet) -> None:
    workers = fleet.route("round_robin", 12)
    assert set(workers) == WORKERS
    assert workers == workers[:3] * 4


def test_weighted_round_robin_follows_the_weights(fleet: Fleet) -> None:
    assert Counter(fleet.route("weighted_round_robin", 18)) == {"w1": 12, "w2": 3, "w3": 3}


@pytest.mark.full
def test_consistent_hash_keeps_each_user_on_one_instance(fleet: Fleet) -> None:
    workers = fleet.route("consistent_hash", 20)
    assert set(workers) == WORKERS
    assert fleet.route("consistent_hash", 20) == workers


@pytest.mark.full
@pytest.mark.parametrize("pool", ["least_connections", "power_of_two", "priority_queue"])
def test_load_aware_balancers_avoid_a_busy_instance(fleet: Fleet, pool: str) -> None:
    with fleet.fault("hold", *WORKERS):
        fleet.client.tasks.submit(pool, {"hold": True})
        busy = wait_until(lambda: {each.id for each in fleet.instances(pool) if each.running}, "running")
        assert not busy.intersection(fleet.route(pool, 15, priority="P4"))


@pytest.mark.full
def test_least_response_time_avoids_a_slow_instance(fleet: Fleet) -> None:
    (slow,) = fleet.route("least_response_time", 1, sleep_s=1)
    assert set(fleet.route("least_response_time", 15)) == WORKERS - {slow}


@pytest.mark.full
def test_random_with_retry_completes_on_another_instance(fleet: Fleet) -> None:
    with fleet.fault("errors", "w2"):
        assert set(fleet.route("random_with_retry", 30)) == {"w1", "w3"}


@pytest.mark.smoke("load balancing")
def test_an_instance_that_fails_its_tasks_is_ejected(fleet: Fleet) -> None:
    with fleet.fault("errors", "w2"):
        fleet.route("ejection", 15)
    fleet.wait_routing("ejection", w2="ejected")
    assert set(fleet.route("ejection", 6)) == {"w1", "w3"}


def test_a_failed_dependency_diverts_every_balancer(fleet: Fleet, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["--config", str(fleet.cluster.config_path), "nodes", "show", "--check"]
    assert run([*command, "w1"]) == 0
    with fleet.fault("outage", "w1"):
        for pool in ALGORITHMS:
            fleet.wait_routing(pool, w1="degraded: dependencies: gmail_api failed")
            assert "w1" not in fleet.route(pool, 4)
        code, document = fleet.health("w1")
        assert (code, document["status"], document["services"]["gmail_api"]) == (200, "degraded", "failed")
        assert routing_app.SECRET not in str(document) + fleet.cluster.process("w1").log.read_text()
        fleet.wait_verdict("degraded", "w1")
        assert (run([*command, "w1"]), run([*command, "w2"])) == (1, 0)
        assert run(["--config", str(fleet.cluster.config_path), "status", "check"]) == 1
        output = " ".join(capsys.readouterr().out.split())
        assert (
            "degraded; dependencies: gmail_api failed (tcp ok, http ok, application ok, dependencies failed)" in output
        )
        assert "health failed degraded: w1;" in output


@pytest.mark.full
def test_a_shared_outage_does_not_stop_the_pool(fleet: Fleet) -> None:
    with fleet.fault("outage", *WORKERS):
        fleet.wait_verdict("degraded", *WORKERS)
        assert set(fleet.route("round_robin", 6)) == WORKERS


@pytest.mark.full
def test_a_hung_application_gets_no_tasks_until_it_recovers(fleet: Fleet) -> None:
    with fleet.fault("hang", "w2"):
        fleet.wait_routing(w2="unhealthy: application: timed out")
        assert fleet.health("w2")[0] == 503
        assert set(fleet.route("round_robin", 6)) == {"w1", "w3"}
    fleet.wait_routing()
    assert set(fleet.route("round_robin", 6)) == WORKERS


@pytest.mark.full
def test_an_instance_gets_no_tasks_until_its_first_passed_probe(fleet: Fleet) -> None:
    fleet.cluster.restart("w3")
    with fleet.fault("loading", "w3"):
        fleet.wait_routing(w3="starting")
        assert fleet.health("w3")[0] == 503
        assert set(fleet.route("round_robin", 6)) == {"w1", "w2"}
    fleet.wait_routing()
    assert set(fleet.route("round_robin", 6)) == WORKERS


@pytest.mark.full
def test_consul_shows_each_layer_and_admits_a_worker_that_is_starting(agent: ConsulAgent, tmp_path: Path) -> None:
    def wait_checks(**expected: str) -> dict[str, Any]:
        def matching() -> dict[str, Any]:
            checks = {each["Name"]: each for each in cast(Any, agent.get("/v1/health/checks/worker-agent"))}
            return checks if expected.items() <= {name: each["Status"] for name, each in checks.items()}.items() else {}

        return wait_until(matching, f"Consul shows {expected}")

    discovery = DiscoverySettings("consul", ConsulSettings(address=agent.address, check_interval_s=1))
    with start_fleet(tmp_path / "cluster", 1, discovery) as fleet:
        with fleet.fault("loading", "w1"):
            wait_until(lambda: fleet.client.status().nodes_by_state.get("active", 0), "w1 is admitted")
            wait_checks(http="critical", application="critical")
        checks = wait_checks(tcp="passing", http="passing", application="passing", dependencies="passing")
        assert checks["tcp"]["Type"] == "tcp"
        with fleet.fault("outage", "w1"):
            checks = wait_checks(application="passing", dependencies="warning")
            assert "gmail_api failed" in checks["dependencies"]["Output"]
        with fleet.fault("hang", "w1"):
            wait_checks(tcp="passing", application="critical")
        wait_checks(application="passing", dependencies="passing")


@pytest.mark.full
def test_a_worker_in_maintenance_gets_no_tasks(agent: ConsulAgent, tmp_path: Path) -> None:
    """That holds even for most of the workers, and the status names them."""
    discovery = DiscoverySettings("consul", ConsulSettings(address=agent.address, check_interval_s=1))
    with start_fleet(tmp_path / "cluster", 3, discovery) as fleet:
        cluster_id = fleet.cluster.wait_ready().cluster_id
        set_maintenance(agent, is_on=True, service_id=f"w1-{cluster_id}")
        set_maintenance(agent, is_on=True, service_id=f"w2-{cluster_id}")
        fleet.wait_routing(w1="in maintenance", w2="in maintenance")
        assert set(fleet.route("round_robin", 6)) == {"w3"}
        wait_until(lambda: "mode is on for w1, w2" in str(fleet.client.status().problems), "the status names them")

        set_maintenance(agent, is_on=False, service_id=f"w1-{cluster_id}")
        set_maintenance(agent, is_on=False, service_id=f"w2-{cluster_id}")
        fleet.wait_routing()
        assert set(fleet.route("round_robin", 6)) == WORKERS
