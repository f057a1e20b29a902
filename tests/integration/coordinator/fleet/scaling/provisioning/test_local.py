"""The reconciler with real masters and local processes. The tests share one cluster and run in order."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import psutil
import pytest

from coordinator.cli.main import run
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.runtime.local_instances import find_processes
from coordinator.fleet.scaling.provisioning.model import Phase
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = """
import asyncio, os, pathlib
from worker_agent import App

here = pathlib.Path(__file__).resolve().parent
assert not (here / "broken").exists()
assert "CLUSTER_JOIN_TOKEN" not in os.environ
app = App()

@app.task(pool="other")
async def unused(ctx) -> None:
    pass

@app.task(pool="gpt")
async def hold(ctx) -> None:
    with open(here / "runs", "a") as runs:
        print(os.environ["WORKER_AGENT_ID"], file=runs)
    while not (here / "release").exists():
        await asyncio.sleep(0.05)
"""


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(config, scaling=ScalingSettings((PoolScalingSettings("gpt", instances_min=0),)))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "held.py").write_text(APP)
    (directory / "runs").touch()
    with app_cluster(directory, "held:app", masters=3, workers=1, change=configure, pools=("other",)) as cluster:
        client = cluster.client()
        wait_until(lambda: client.scaling.set_paused("gpt", True) is None, "the pool is paused")
        yield cluster


def processes(cluster: LocalCluster) -> dict[str, psutil.Process]:
    return {path.name: process for path, process in find_processes(cluster.directory).items()}


def wait_for(cluster: LocalCluster, *phases: Phase, without: str = "") -> dict[str, psutil.Process]:
    """Wait until exactly these instances exist, and check that the members and processes match."""
    client = cluster.client()

    def has_phases() -> bool:
        rows = client.instances.list().instances
        return tuple(Phase[row.phase.upper()] for row in rows) == phases and all(row.id != without for row in rows)

    wait_until(has_phases, f"the instances are {phases}")
    running = processes(cluster)
    assert len(running) == len(phases)
    assert {view.node.id for view in client.nodes.list().nodes if view.node.is_stateless} == set(running)
    return running


def test_a_new_leader_adopts_instances_and_interrupts_no_task(cluster: LocalCluster) -> None:
    """The leader dies during a scale-out. Its successor starts nothing, and removes the idle instance first."""
    client, runs = cluster.client(), cluster.directory / "runs"
    client.scaling.set_size("gpt", 2)
    wait_until(lambda: len(processes(cluster)) == 2, "two processes start")
    started = processes(cluster)
    cluster.kill(cluster.wait_leader())
    assert wait_for(cluster, Phase.READY, Phase.READY) == started

    task = client.tasks.submit("hold", {})
    busy = wait_until(lambda: runs.read_text().strip(), "the task starts")
    wait_until(lambda: client.nodes.list(node_id=busy).nodes[0].metrics.running_tasks, "the task is reported")
    client.scaling.set_size("gpt", 1)
    assert list(wait_for(cluster, Phase.READY)) == [busy]
    client.scaling.set_size("gpt", 0)
    wait_for(cluster, Phase.DRAINING)
    (cluster.directory / "release").touch()
    task.result(timeout_s=WAIT_S)
    wait_for(cluster)
    assert runs.read_text().split() == [busy]
    assert not client.tasks.catalog().instances.keys() & started.keys()


def test_failed_start_crash_replacement_and_shutdown(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """The pool recovers from a broken app and a killed process, and no instance outlives the cluster."""
    client, broken = cluster.client(), cluster.directory / "broken"
    command = ["--config", str(cluster.config_path), "scale"]
    broken.touch()
    client.scaling.set_size("gpt", 1)
    wait_until(lambda: "cannot start instances" in str(client.status().problems), "the status warns")
    broken.unlink()
    assert run([*command, "instances"]) == 0
    assert "exited; see" in capsys.readouterr().out
    [(first, process)] = wait_for(cluster, Phase.READY).items()
    process.kill()
    [second] = wait_for(cluster, Phase.READY, without=first)
    assert run([*command, "replace", second]) == 0
    wait_for(cluster, Phase.READY, without=second)
    cluster.stop()
    assert not processes(cluster)
