"""Two real clusters in one Consul, both with the default name and the same daemon ids."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import pytest

from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig, ConsulSettings, DiscoverySettings, PlacementSettings
from coordinator.local.consul_agent import ConsulAgent
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.servers.consul import ClientAgent
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

WARNING = "another cluster in Consul is also named 'cluster'"


@pytest.fixture(params=["one agent", "two agents"])
def staging_agent(request: pytest.FixtureRequest, agent: ConsulAgent, tmp_path: Path) -> Iterator[ConsulAgent]:
    """Return production's agent, or another node of the same Consul."""
    with ExitStack() as stack:
        is_shared = request.param == "one agent"
        yield agent if is_shared else stack.enter_context(ClientAgent(tmp_path / "second", agent))


def make_cluster(directory: Path, agent: ConsulAgent, mode: Literal["mtls", "plaintext"] = "mtls") -> Cluster:
    """Configure m1 and w1, with the default name."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            name=ClusterConfig().name,
            placement=PlacementSettings(shards=1, replicas=1),
            security=replace(config.security, mode=mode),
        )

    discovery = DiscoverySettings("consul", ConsulSettings(address=agent.address, check_interval_s=1.0))
    return Cluster(directory, masters=1, workers=1, discovery=discovery, change=change)


def catalog(agent: ConsulAgent, service: str) -> dict[str, str]:
    """Return the status of each instance's membership check, by gRPC address."""
    results: Any = agent.get(f"/v1/health/service/{service}")
    return {
        result["Service"]["Meta"]["grpc_address"]: check["Status"]
        for result in results
        for check in result["Checks"]
        if check["CheckID"].startswith("service:")
    }


def master_address(cluster: Cluster) -> str:
    return cluster.config.masters[0].grpc_address


def worker_address(cluster: Cluster) -> str:
    return cluster.client().nodes.list().nodes[0].node.grpc_address


def is_warned(cluster: Cluster) -> bool:
    return any(WARNING in problem for problem in cluster.client().status().problems)


def test_a_cluster_changes_only_its_own_entries(agent: ConsulAgent, staging_agent: ConsulAgent, tmp_path: Path) -> None:
    """Production's dead daemons stay listed while staging starts, crashes, returns and stops."""
    with (
        make_cluster(tmp_path / "production", agent) as production,
        make_cluster(tmp_path / "staging", staging_agent) as staging,
    ):
        production.start()
        production.wait_ready()
        dead_master = {master_address(production): "critical"}
        dead_worker = {worker_address(production): "critical"}
        production.kill("w1")
        production.kill("m1")
        wait_until(lambda: catalog(agent, "coordinator") == dead_master, "production's master is critical")

        staging.start()
        staging.wait_ready()
        # A daemon that finds its own entry at startup looks for stale ones at once, before its check can pass.
        staging.kill("m1")
        wait_until(lambda: "passing" not in catalog(agent, "coordinator").values(), "staging's master is critical")
        staging.start(["m1"])
        staging.wait_ready()
        masters = dead_master | {master_address(staging): "passing"}
        workers = dead_worker | {worker_address(staging): "passing"}
        wait_until(lambda: "passing" in catalog(agent, "coordinator").values(), "staging's master has returned")
        # An agent restores a removed entry now and then, so waiting for it would hide the removal.
        assert catalog(agent, "coordinator") == masters
        assert "removed the stale entry" not in staging.process("m1").log.read_text(encoding="utf-8")
        wait_until(lambda: catalog(agent, "worker-agent") == workers, "both workers are listed")
        # A restored cluster sees the same: dead entries with its name and another id.
        assert not is_warned(staging)

        assert staging.stop() == []
        wait_until(lambda: catalog(agent, "coordinator") == dead_master, "only production's master is left")
        wait_until(lambda: catalog(agent, "worker-agent") == dead_worker, "only production's worker is left")


def test_the_status_warns_until_its_remedy_is_applied(
    agent: ConsulAgent, staging_agent: ConsulAgent, tmp_path: Path
) -> None:
    """Each cluster names the other. With its own service names, staging is apart and still has its worker."""
    with (
        make_cluster(tmp_path / "production", agent) as production,
        make_cluster(tmp_path / "staging", staging_agent) as staging,
    ):
        production.start()
        staging.start()
        production.wait_ready()
        staging_id = staging.wait_ready().cluster_id
        wait_until(lambda: is_warned(production) and is_warned(staging), "both clusters warn")
        shown = " ".join(run_clusterctl("--config", str(production.config_path), "status").stdout.split())
        assert f"{WARNING} (id {staging_id}, masters at {master_address(staging)})" in shown
        assert "its own coordinator_service and worker_service" in shown

        staging.stop()
        discovery = staging.config.discovery
        consul = replace(discovery.consul, coordinator_service="staging-master", worker_service="staging-worker")
        renamed = replace(staging.config, discovery=replace(discovery, consul=consul))
        staging.config_path.write_text(render(renamed), encoding="utf-8")
        staging.start()
        wait_until(lambda: list(catalog(agent, "staging-worker").values()) == ["passing"], "staging's worker is back")
        wait_until(lambda: not is_warned(production) and not is_warned(staging), "the warnings have ended")


def test_a_new_worker_waits_for_its_own_masters(agent: ConsulAgent, tmp_path: Path) -> None:
    """Without TLS, and while only production's master is listed, staging's worker does not join production."""
    with (
        make_cluster(tmp_path / "production", agent, "plaintext") as production,
        make_cluster(tmp_path / "staging", agent, "plaintext") as staging,
    ):
        production.start(["m1"])
        wait_until(lambda: catalog(agent, "coordinator") == {master_address(production): "passing"}, "m1 is listed")
        staging.start(["w1"])
        log = staging.process("w1").log
        wait_until(lambda: "session" in log.read_text(encoding="utf-8"), "w1 has looked for a master")
        staging.start(["m1"])
        staging.wait_ready()
        assert not production.client().nodes.list().nodes
