"""A cluster of real masters and workers that discover each other through a real Consul agent."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig, ConsulSettings, DiscoverySettings
from coordinator.common.model.cron import CronJobSpec, OverlapPolicy
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.provision import ensure
from coordinator.local.consul_agent import ConsulAgent
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.problems import own_problems
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

AWAY_LAUNCHES = 6
"""Length of the Consul outage, in launches of a job that is due every second. This is four times `suspect_s`."""
STILL_LAUNCHES = 6
"""Launches to wait for after Consul returns. This outlasts its first responses, which are all critical or empty."""
MOVEMENTS = {"shard", "move", "node"}
TICK = CronJobSpec(id="tick", schedule="* * * * * *", command=("true",), overlap=OverlapPolicy.ALLOW)
MASTERS, WORKERS = {"m1", "m2", "m3"}, {"w1", "w2", "w3"}


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory, consul_binary: Path) -> Iterator[ConsulAgent]:
    """Run one Consul agent for the whole module."""
    with ConsulAgent(tmp_path_factory.mktemp("consul"), binary=consul_binary) as running:
        yield running


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory, agent: ConsulAgent) -> Iterator[LocalCluster]:
    """Start three masters and three workers for the whole module. Only the last test stops them."""
    consul = ConsulSettings(address=agent.address, check_interval_s=1.0)

    def with_tick(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=12)
        return replace(config, cron=replace(config.cron, jobs=(TICK,)), placement=placement)

    with Cluster(
        tmp_path_factory.mktemp("cluster"), discovery=DiscoverySettings("consul", consul), change=with_tick
    ) as running:
        running.start()
        running.wait_ready()
        yield running


@pytest.fixture
def cluster(started: LocalCluster, agent: ConsulAgent) -> LocalCluster:
    """Return the cluster once all daemons are healthy in Consul and no move is running or planned."""
    wait_until(lambda: passing(agent, "worker-agent") == WORKERS, "three healthy workers in Consul")
    wait_until(lambda: passing(agent, "coordinator") == MASTERS, "three healthy masters in Consul")
    client = started.client()
    wait_until(lambda: not client.moves.list().moves and not client.shards.plan_rebalance().moves, "rest")
    return started


def entries(agent: ConsulAgent, query: str) -> list[dict[str, Any]]:
    """Return Consul's health entries for a query such as "coordinator?tag=leader"."""
    try:
        found = agent.get(f"/v1/health/service/{query}")
    except OSError:  # Consul returns errors while it starts.
        return []
    assert isinstance(found, list)
    return found


def by_status(agent: ConsulAgent, query: str) -> dict[str, str]:
    """Return the status of each daemon's service check, by daemon id."""
    return {
        entry["Service"]["Meta"]["id"]: next(check["Status"] for check in entry["Checks"] if check["ServiceID"])
        for entry in entries(agent, query)
    }


def passing(agent: ConsulAgent, query: str) -> set[str]:
    """Return the ids of the daemons whose check passes."""
    return {daemon_id for daemon_id, status in by_status(agent, query).items() if status == "passing"}


def event_log(client: ClusterClient, after: int = 0) -> list[records.Event]:
    """Return the cluster's events with a sequence number above `after`."""
    return [event for event in client.events(latest=10_000) if event.sequence > after]


def shard_map(client: ClusterClient) -> list[tuple[int, int, str, tuple[str, ...]]]:
    """Return each shard's placement and its epoch, which reveals any change."""
    return [(shard.id, shard.epoch, shard.primary, tuple(shard.in_sync)) for shard in client.shards.list().shards]


def wait_launches(client: ClusterClient, count: int) -> None:
    """Wait for `count` more successful launches of the tick job, which takes about `count` seconds."""

    def succeeded() -> set[int]:
        launches = client.cron.history(job_id="tick", latest=200).launches
        return {one.scheduled_at_unix_ms for one in launches if one.state == "succeeded"}

    before = succeeded()
    wait_until(lambda: len(succeeded() - before) >= count, f"{count} launches of a job")


@pytest.mark.parametrize("loses_data", [False, True])
def test_consul_restart_moves_no_shards(cluster: LocalCluster, agent: ConsulAgent, loses_data: bool) -> None:
    """Restarting Consul, with or without its data, changes no shard, move or worker, and jobs keep running.

    Afterwards, every daemon is registered and healthy again without having been restarted.
    """
    client = cluster.client()
    before, last = shard_map(client), event_log(client)[-1].sequence
    agent.stop()
    wait_launches(client, AWAY_LAUNCHES)
    assert [problem for problem in client.status().problems if "Consul" in problem]
    if loses_data:
        shutil.rmtree(agent.directory / "data")
    agent.start()
    wait_until(lambda: passing(agent, "worker-agent") == WORKERS, "the workers are healthy again")
    wait_until(lambda: passing(agent, "coordinator") == MASTERS, "the masters are healthy again")
    wait_launches(client, STILL_LAUNCHES)
    assert [event.message for event in event_log(client, last) if event.kind in MOVEMENTS] == []
    assert shard_map(client) == before
    wait_until(lambda: not own_problems(client), "nothing is wrong")
    cluster.raise_if_dead()


def test_members_return_while_consul_is_down(cluster: LocalCluster, agent: ConsulAgent) -> None:
    """Workers whose sessions have expired are admitted again, whether they were paused or have restarted."""
    client = cluster.client()
    paused = [psutil.Process(cluster.process(name).process_id) for name in ("w1", "w2")]
    agent.kill()
    cluster.kill("w3")
    try:
        for process in paused:
            process.suspend()
        wait_until(lambda: client.status().nodes_by_state == {"down": 3}, "the sessions expire", timeout_s=2 * WAIT_S)
    finally:
        for process in paused:
            process.resume()
    cluster.start(["w3"])
    wait_until(lambda: client.status().nodes_by_state == {"active": 3}, "the workers are admitted")
    wait_launches(client, 2)
    wait_until(lambda: client.status().copies_min > 1, "the copies are in service")
    assert not [problem for problem in client.status().problems if "shards recover" in problem]
    agent.start()


def test_a_worker_finds_the_masters_through_consul(cluster: LocalCluster, agent: ConsulAgent) -> None:
    """A worker whose configuration has only stale master addresses still joins, and can leave again."""
    ports = iter(free_ports(3))
    stale = replace(
        cluster.config,
        masters=tuple(replace(master, grpc_address=f"127.0.0.1:{next(ports)}") for master in cluster.config.masters),
    )
    path = cluster.directory / "stale.toml"
    path.write_text(render(stale), encoding="utf-8")
    ensure(cluster.directory / cluster.config.security.directory, cluster.config.name, [(Role.WORKER, "w4")])
    worker = Daemon("worker-agent", "w4", path, cluster.directory / "logs" / "w4.log")
    client = cluster.client()
    try:
        worker.start()
        wait_until(
            lambda: any(view.node.id == "w4" and view.primaries for view in client.nodes.list().nodes),
            "w4 carries a share",
        )
        assert worker.stop()
    finally:
        worker.kill()
    assert "w4" not in by_status(agent, "worker-agent")


def test_consul_reflects_leader_failed_and_stopped_daemons(cluster: LocalCluster, agent: ConsulAgent) -> None:
    """The leader tag follows the leader, a killed daemon becomes critical, and a cleanly stopped one is removed."""
    (leader,) = passing(agent, "coordinator?tag=leader")
    assert leader == cluster.wait_leader()
    for entry in entries(agent, "worker-agent"):
        assert {"zone", "weight", "version", "grpc_address", "http_address"} <= set(entry["Service"]["Meta"])

    def carried() -> int:
        return sum(int(entry["Service"]["Meta"]["primaries"]) for entry in entries(agent, "worker-agent"))

    wait_until(lambda: carried() == cluster.config.placement.shards, "Consul tells what workers carry")
    cluster.kill(leader)
    cluster.kill("w3")
    successor = cluster.wait_leader(other_than=leader)
    wait_until(lambda: passing(agent, "coordinator?tag=leader") == {successor}, f"{successor} has the tag")
    wait_until(lambda: by_status(agent, "worker-agent").get("w3") == "critical", "w3 is critical")
    cluster.start([leader, "w3"])
    wait_until(lambda: passing(agent, "coordinator") == MASTERS, "the old leader is healthy")
    wait_until(lambda: set(by_status(agent, "coordinator?tag=leader")) == {successor}, "only one is called leader")
    wait_until(lambda: "w3" in passing(agent, "worker-agent"), "w3 is healthy again")
    assert cluster.stop(["w1", leader]) == []
    assert set(by_status(agent, "worker-agent")) == {"w2", "w3"}
    assert leader not in by_status(agent, "coordinator")
    assert cluster.stop() == []
    assert entries(agent, "worker-agent") == entries(agent, "coordinator") == []
