"""Bottlenecks and their remediation with real masters, workers and load."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.api.records import Bottleneck
from coordinator.client import ClusterClient
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.sections.bottlenecks import BottleneckSettings
from coordinator.common.config.sections.monitoring import MonitoringSettings
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import QueueFull
from coordinator.fleet.tasks.model import DEFAULT_POOL
from coordinator.local.local_cluster import LocalCluster
from tests.integration.coordinator.fleet.tasks.test_task_api import Cli
from tests.support.apps.pressure import CPU_CORES_LIMIT, MEMORY_BYTES_LIMIT
from tests.support.cluster import Cluster
from tests.support.leaks import bytes_until_nearly_full
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

APP = "tests.support.apps.pressure:app"
WHILE_BUSY = ("busy_slots >= 2", "cpu_cores > 0")
WORKERS = (WorkerSettings(id="w1", app=APP),)
DECLARE_LIMITS = f"""
import sys
if "worker_agent.main" in sys.orig_argv:
    from coordinator.common.runtime import cgroups
    cgroups.read_cgroup_limits = lambda root=None: cgroups.CgroupLimits({CPU_CORES_LIMIT}, {MEMORY_BYTES_LIMIT})
"""
"""Tells provisioned instances that they have limits, because creating a cgroup needs privileges."""


@contextmanager
def start(directory: Path, masters: int = 1, **sections: Any) -> Iterator[tuple[LocalCluster, ClusterClient]]:
    def change(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=1, replicas=1)
        return replace(config, placement=placement, monitoring=MonitoringSettings(0.5), **sections)

    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(directory, masters=masters, workers=1, change=change) as cluster,
    ):
        patch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{directory}")
        patch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        wait_until(lambda: handler_process(client), "the app serves")
        yield cluster, client


def handler_process(client: ClusterClient) -> int:
    return int(client.tasks.submit("hold", {"until": "."}).result(WAIT_S))


def active(client: ClusterClient, signature: str) -> list[Bottleneck]:
    found = client.bottlenecks.list().bottlenecks
    return [each for each in found if (each.signature, each.state) == (signature, "active")]


@pytest.mark.behaviour
def test_cache_switches_and_the_limiting_stage(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The switches reach a handler process and revert. The slow stage is named under back pressure."""
    cli, release = Cli(capsys), tmp_path / "release"
    settings = BottleneckSettings(for_s=0, cooldown_s=1, network_congestion=WHILE_BUSY, disk_io=WHILE_BUSY)
    with start(tmp_path, workers=WORKERS, bottlenecks=settings) as (_, client):

        def wait_tuning(*expected: int) -> None:
            wait_until(lambda: client.tasks.submit("cache_tuning").result(WAIT_S) == [*expected], "the tuning")

        for _number in range(2):
            client.tasks.submit("hold", {"until": str(release)})
        wait_tuning(True, 4, True)
        output = cli("bottlenecks")
        assert "disk_io on node w1: medium, active" in output
        assert "busy_slots >= 2 (busy_slots=" in output
        assert "write_behind" in cli("events --kind remediation")
        release.touch()
        wait_tuning(False, 1, False)

        def is_stage_named() -> bool:
            with suppress(QueueFull):
                while True:
                    client.tasks.submit("chain", {"item": 1})
            return "chain is limited by slow: its backlog" in cli("bottlenecks")

        wait_until(is_stage_named, "the stage is named")


@pytest.mark.full
def test_a_restart_interrupts_nothing_and_a_new_leader_does_not_repeat_it(tmp_path: Path) -> None:
    """A worker with shards replaces its handler process once, while running tasks finish in the old one."""
    settings, release = BottleneckSettings(for_s=0, memory_pressure=WHILE_BUSY), tmp_path / "release"
    with start(tmp_path, masters=3, workers=WORKERS, bottlenecks=settings) as (cluster, client):
        old = handler_process(client)
        tasks = [client.tasks.submit("hold", {"until": str(release)}) for _ in range(2)]
        wait_until(lambda: handler_process(client) != old, "a new handler process serves")
        new = handler_process(client)
        cluster.kill(cluster.wait_leader())
        (found,) = wait_until(lambda: active(client, "memory_pressure"), "the new leader has metrics")
        assert "restart: cooldown" in found.withheld
        release.touch()
        assert [task.result(WAIT_S) for task in tasks] == [old, old]
        wait_until(lambda: not psutil.pid_exists(old), "the old process exits")
        assert handler_process(client) == new


@pytest.mark.cpu_bound
@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="relies on Linux thread priorities and load averages")
@pytest.mark.parametrize(
    ("task", "signature", "other"),
    [("burn", "cpu_saturation", "memory_pressure"), ("leak", "memory_pressure", "cpu_saturation")],
)
def test_real_pressure_triggers_its_signature(tmp_path: Path, task: str, signature: str, other: str) -> None:
    """With the default indicators, the pool grows, and a leaking instance is replaced after its task has finished."""
    (tmp_path / "sitecustomize.py").write_text(DECLARE_LIMITS)
    release = tmp_path / "release"
    disabled: dict[str, Any] = {other: ()}  # Other tests may saturate this host.
    with start(
        tmp_path,
        bottlenecks=BottleneckSettings(for_s=1, **disabled),
        scaling=ScalingSettings((PoolScalingSettings(DEFAULT_POOL),)),
        provisioner=ProvisionerSettings(app=APP),
    ) as (_, client):

        def overloaded() -> list[Bottleneck]:
            # w1 runs no app, but shares the host.
            return [each for each in active(client, signature) if each.indicators[0].is_met and each.subject != "w1"]

        def increases() -> list[str]:
            return [each.reason for each in client.scaling.history().pools[0].decisions if each.after > each.before]

        def has_two_ready() -> bool:
            return client.scaling.status().pools[0].ready == 2

        old = handler_process(client)
        arguments: dict[str, object] = {"until": str(release)}
        if task == "leak":
            arguments["size_bytes"] = bytes_until_nearly_full(old, machine_bytes=MEMORY_BYTES_LIMIT)
        running = client.tasks.submit(task, arguments)
        (found,) = wait_until(overloaded, signature)
        assert wait_until(increases, "the pool grows") == [f"{signature} on {found.subject}"]
        release.touch()
        running.result(WAIT_S)
        assert len(running.wait().attempts) == 1
        if task == "leak":
            wait_until(lambda: not psutil.pid_exists(old), "the leaking instance stops")
        wait_until(has_two_ready, "two instances are ready")
