"""tools/node-join and tools/node-leave against a real cluster, with embedded discovery and with Consul."""

from __future__ import annotations

import dataclasses
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.api import records
from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig, ConsulSettings, DiscoverySettings
from coordinator.local.consul_agent import ConsulAgent
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.local_worker import LocalWorker
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.bootstrap import clusterctl_arguments


def tool(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run node-join or node-leave."""
    return run_clusterctl(*clusterctl_arguments(name, list(arguments)), timeout_s=2 * WAIT_S)


def swift(config: ClusterConfig) -> ClusterConfig:
    """Allow more concurrent moves and shorten the waits, to keep the tests fast."""
    placement = dataclasses.replace(
        config.placement,
        shards=24,
        moves_max=64,
        worker_moves_max=32,
        repair_delay_s=1.0,
        move_cooldown_s=0.0,
    )
    session = dataclasses.replace(config.session, heartbeat_s=0.25, session_lease_s=3.0, suspect_s=1.0)
    return dataclasses.replace(config, placement=placement, session=session)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Start a master and two workers, shared by the tests. Each keeps both workers; the last stops the master."""
    with Cluster(tmp_path_factory.mktemp("cluster"), masters=1, workers=2, change=swift) as local:
        local.start()
        local.wait_ready()
        yield local


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[LocalWorker]:
    """Yield the local worker w9, and kill its agent after the test."""
    made = LocalWorker("w9", tmp_path / "w9")
    try:
        yield made
    finally:
        if process := made.process():
            process.kill()
            process.wait(WAIT_S)


def arguments(cluster: LocalCluster, worker: LocalWorker) -> list[str]:
    """Return the options that both tools take."""
    return ["--id", worker.id, "--config", str(cluster.config_path), "--dir", str(worker.directory)]


def state_of(cluster: LocalCluster, worker_id: str) -> records.NodeState | None:
    """Return a worker's committed state, or None if the masters do not know the worker."""
    views = {view.node.id: view for view in cluster.client().nodes.list().nodes}
    return views[worker_id].node.state if worker_id in views else None


def begin_run(cluster: LocalCluster, worker_id: str, until: Path) -> str:
    """Launch a job on the worker that runs until the file `until` exists and is never retried. Return its id."""
    names = [f"slow_{number}" for number in range(9)]
    command = ["/bin/sh", "-c", f"until [ -e {until} ]; do sleep 0.1; done"]
    client = cluster.client()
    client.cron.apply(
        records.CronJobSpec(id=name, schedule="@yearly", command=command, retry="never") for name in names
    )
    owned: list[str] = []
    while not owned:
        owned = [view.job.spec.id for view in client.cron.list().jobs if view.job.owner == worker_id]
        time.sleep(0.05)
    client.cron.trigger(owned[0])
    return owned[0]


def test_a_join_waits_for_shards_that_have_just_moved(tmp_path: Path, worker: LocalWorker) -> None:
    """While a cooldown keeps every shard from the new worker, the command says so, and does not report success."""

    def with_long_cooldown(config: ClusterConfig) -> ClusterConfig:
        placement = dataclasses.replace(config.placement, shards=4, replicas=1, move_cooldown_s=3600.0)
        return dataclasses.replace(config, placement=placement)

    with Cluster(tmp_path / "cluster", masters=1, workers=1, change=with_long_cooldown) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        cluster.add_worker("w2")
        wait_until(lambda: state_of(cluster, "w2") == "active", "w2 has joined")
        client.nodes.drain("w1")
        wait_until(lambda: all(each.in_sync == ["w2"] for each in client.shards.list().shards), "every shard has moved")

        command = [str(program("clusterctl")), *clusterctl_arguments("node-join", arguments(cluster, worker))]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as joining:
            assert joining.stdout is not None
            said = next((line for line in joining.stdout if "w9 joined" in line or "shards moved less" in line), "")
            joining.terminate()
        assert said.startswith("w9 has 0 of its 2 shards; waiting")

        impatient = tool("node-join", *arguments(cluster, worker), "--timeout", "0")
        assert impatient.returncode == 1
        assert "4 shards moved less than 3600 s ago" in impatient.stderr


@pytest.mark.smoke("joining and leaving")
def test_join_and_leave(cluster: LocalCluster, worker: LocalWorker) -> None:
    """A worker joins, gets its share of replicas, and leaves. Repeated commands and dry runs change nothing.

    A launch that is running when the worker is told to leave runs to completion.
    """
    options = arguments(cluster, worker)
    dry = tool("node-join", *options, "--dry-run")
    assert dry.returncode == 0, dry.stderr
    assert "33.3% of the load" in dry.stdout
    assert not worker.directory.exists()
    joined = tool("node-join", *options, "--weight", "1", "--zone", "")
    assert joined.returncode == 0, joined.stderr
    view = next(view for view in cluster.client().nodes.list(node_id="w9").nodes)
    assert view.node.state == "active"
    assert 0.85 * 48 / 3 <= view.replicas <= 1.15 * 48 / 3
    process = worker.process()
    assert process is not None
    again = tool("node-join", *options)
    assert again.returncode == 0, again.stderr
    assert "is already running" in again.stdout
    assert worker.process() == process

    # Without --config, the saved configuration and operator certificate are used.
    dry = tool("node-leave", "--id", "w9", "--dir", str(worker.directory), "--dry-run")
    assert dry.returncode == 0, dry.stderr
    assert f"would stop process {process.pid}" in dry.stdout
    assert state_of(cluster, "w9") == "active"
    job = begin_run(cluster, "w9", until=worker.directory / "may-end")
    command = [str(program("clusterctl")), *clusterctl_arguments("node-leave", options)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as leaving:
        assert leaving.stderr is not None
        said = next((line for line in leaving.stderr if f"w9: runs left: {job} since " in line), "")
        (worker.directory / "may-end").touch()
        rest = leaving.stderr.read()
    assert said, rest
    assert leaving.returncode == 0, rest
    [launch] = cluster.client().cron.history(job_id=job).launches
    assert (launch.worker, launch.state) == ("w9", "succeeded")
    assert state_of(cluster, "w9") == "left"
    assert not psutil.pid_exists(process.pid) or process.status() == psutil.STATUS_ZOMBIE
    again = tool("node-leave", *options)
    assert again.returncode == 0, again.stderr
    assert "has already left" in again.stdout


def test_a_running_worker_is_removed_only_after_it_leaves(cluster: LocalCluster, worker: LocalWorker) -> None:
    """The refusal changes nothing. Once the worker has left, the masters forget it."""
    assert tool("node-join", *arguments(cluster, worker)).returncode == 0
    remove = ["--config", str(cluster.config_path), "nodes", "remove", "w9"]
    refused = run_clusterctl(*remove)
    assert refused.returncode == 1
    assert "leave" in refused.stderr
    assert state_of(cluster, "w9") == "active"
    assert run_clusterctl("nodes", "leave", "w9", "--dir", worker.directory, timeout_s=2 * WAIT_S).returncode == 0
    removed = run_clusterctl(*remove)
    assert removed.returncode == 0, removed.stderr
    assert state_of(cluster, "w9") is None
    assert worker.process() is None


def test_leave_is_refused_if_too_few_replicas_would_remain(cluster: LocalCluster) -> None:
    """With two replicas per shard, one of two workers cannot leave, and the attempt changes nothing."""
    done = tool("node-leave", "--id", "w1", "--config", str(cluster.config_path))
    assert done.returncode == 1
    assert done.stderr.startswith("error: w1 cannot leave now")
    view = next(view for view in cluster.client().nodes.list(node_id="w1").nodes)
    assert view.node.state == "active"
    assert not view.node.drain_requested
    assert cluster.process("w1").process_id is not None


@pytest.mark.parametrize(
    "command",
    [
        "nodes leave typo",
        "nodes leave typo --dry-run",
        "nodes leave typo --force",
        "nodes drain typo",
        "nodes drain typo --dry-run",
        "nodes undrain typo",
        "nodes remove typo",
        "nodes set-weight typo 2",
        "shards list --node typo",
    ],
)
def test_unknown_worker_is_an_error(cluster: LocalCluster, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A mistyped worker id fails with an error that names it."""
    assert run(["--config", str(cluster.config_path), *command.split()]) == 1
    assert "typo" in capsys.readouterr().err


def test_leave_never_stops_a_master(cluster: LocalCluster) -> None:
    """A master's id is rejected, although a local process has that id."""
    assert run(["--config", str(cluster.config_path), "nodes", "leave", "m1"]) == 1
    assert cluster.process("m1").process_id is not None


def test_wrong_directory_is_rejected(cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Neither command uses the directory of another worker or cluster, or overwrites the cluster's configuration."""
    nodes = ["--config", str(cluster.config_path), "nodes"]
    LocalWorker("w8", tmp_path).save_config(dataclasses.replace(cluster.config, name="other"))
    for command in (["join"], ["leave"]):
        for node, message in (("typo", "belongs to worker 'w8'"), ("w8", "belongs to cluster 'other'")):
            assert run([*nodes, *command, node, "--dir", str(tmp_path)]) == 1
            assert message in capsys.readouterr().err
    assert run([*nodes, "join", "w8", "--dir", str(cluster.directory)]) == 1
    assert "would overwrite" in capsys.readouterr().err


def test_leave_can_be_repeated_after_removal(cluster: LocalCluster, tmp_path: Path) -> None:
    """A stopped worker that joined from this machine counts as left once the masters have forgotten it."""
    LocalWorker("w8", tmp_path).save_config(cluster.config)
    assert run(["--config", str(cluster.config_path), "nodes", "leave", "w8", "--dir", str(tmp_path)]) == 0


@pytest.mark.full
def test_repeated_join_recovers_from_a_kill_and_cancels_a_drain(cluster: LocalCluster, worker: LocalWorker) -> None:
    """Repeating a join after the agent was killed and a drain was started results in a serving worker."""
    options = arguments(cluster, worker)
    assert tool("node-join", *options).returncode == 0
    process = worker.process()
    assert process is not None
    process.kill()
    process.wait(WAIT_S)
    cluster.client().nodes.drain("w9")
    joined = tool("node-join", *options)
    assert joined.returncode == 0, joined.stderr
    view = next(view for view in cluster.client().nodes.list(node_id="w9").nodes)
    assert view.node.state == "active"
    assert not view.node.drain_requested
    assert view.replicas > 0


@pytest.mark.full
def test_join_and_leave_errors_are_explained(cluster: LocalCluster, worker: LocalWorker, tmp_path: Path) -> None:
    """An id in use, a missing configuration and an unreachable cluster each produce a clear message."""
    taken = tool("node-join", "--id", "w1", "--config", str(cluster.config_path), "--dir", str(tmp_path / "other"))
    # It was started with the same configuration file, so it counts as a local worker.
    assert "w1 is already running" in taken.stdout
    as_master = tool("node-join", "--id", "m1", "--config", str(cluster.config_path), "--dir", str(tmp_path / "m"))
    assert as_master.returncode == 1
    assert "m1" in as_master.stderr
    missing = tool("node-join", "--id", "w9", "--config", str(tmp_path / "missing.toml"))
    assert missing.returncode == 1
    assert "missing.toml" in missing.stderr
    cluster.stop(["m1"])
    away = tool("node-join", *arguments(cluster, worker))
    assert away.returncode == 3
    assert "cannot reach the cluster" in away.stderr
    assert not worker.directory.exists()


def consul_lists(consul: ConsulAgent, worker_id: str) -> bool:
    """Return whether the worker is in Consul's catalog."""
    entries: Any = consul.get("/v1/catalog/service/worker-agent")
    return any(entry["ServiceMeta"]["id"] == worker_id for entry in entries)


def crash(cluster: LocalCluster, worker: LocalWorker) -> None:
    """Kill a worker, and wait until the leader has lost its connection."""
    process = worker.process(worker.config)
    assert process is not None
    process.kill()
    client = cluster.client()
    wait_until(lambda: not client.nodes.list(node_id=worker.id).nodes[0].connected, "the worker is disconnected")


@pytest.mark.full
def test_join_and_leave_update_the_consul_registration(
    tmp_path: Path, consul_binary: Path, worker: LocalWorker
) -> None:
    """Joining registers a worker in Consul, and leaving deregisters it. Only a first join needs Consul."""
    with ConsulAgent(tmp_path / "consul", binary=consul_binary) as consul:
        discovery = DiscoverySettings("consul", ConsulSettings(address=consul.address, check_interval_s=1.0))
        with Cluster(tmp_path / "cluster", masters=1, workers=2, discovery=discovery, change=swift) as cluster:
            cluster.start()
            cluster.wait_ready()
            options = arguments(cluster, worker)
            joined = tool("node-join", *options)
            assert joined.returncode == 0, joined.stderr
            assert consul_lists(consul, "w9")
            left = tool("node-leave", *options)
            assert left.returncode == 0, left.stderr
            assert "deregistered from the masters and Consul" in left.stdout
            assert not consul_lists(consul, "w9")

            assert tool("node-join", *options).returncode == 0
            crash(cluster, worker)
            consul.stop()
            returned = tool("node-join", *options)
            assert returned.returncode == 0, returned.stderr
            left = tool("node-leave", *options)
            assert left.returncode == 0, left.stderr
            assert "Consul may list it for another hour" in left.stdout
            away = tool("node-join", *options)
            assert away.returncode == 1
            assert f"cannot reach Consul at {consul.address}" in away.stderr
            consul.start()

            assert tool("node-join", *options).returncode == 0
            crash(cluster, worker)
            left = tool("node-leave", *options)
            assert left.returncode == 0, left.stderr
            wait_until(lambda: not consul_lists(consul, "w9"), "Consul has dropped w9")


@pytest.mark.full
def test_leave_keeps_the_entries_of_other_clusters(tmp_path: Path, agent: ConsulAgent, worker: LocalWorker) -> None:
    """Another cluster with the same name has a worker with the same id at the agent."""
    discovery = DiscoverySettings("consul", ConsulSettings(address=agent.address, check_interval_s=1.0))
    with Cluster(tmp_path / "cluster", masters=1, workers=2, discovery=discovery, change=swift) as cluster:
        cluster.start()
        cluster.wait_ready()
        options = arguments(cluster, worker)
        assert tool("node-join", *options).returncode == 0
        crash(cluster, worker)
        name = cluster.config.name
        register = [agent.command[0], "services", "register", f"-http-addr={agent.address}", "-name=worker-agent"]
        register += [f"-meta=cluster={name}", "-meta=id=w9", "-meta=grpc_address=10.0.0.9:7301"]
        subprocess.run([*register, "-id=w9-other", "-meta=cluster_id=other"], check=True)

        left = tool("node-leave", *options)
        assert "deregistered from the masters and Consul" in left.stdout, left.stderr
        services: Any = agent.get("/v1/agent/services")
        assert {service_id for service_id in services if "w9" in service_id} == {"w9-other"}
