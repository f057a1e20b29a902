"""The autoscaler with real masters, metrics and local instances. The only fixed worker, w1, runs the dispatcher."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.records import ScalingDecision, ScalingStatus
from coordinator.apps.dev.quickstart import save_directory
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingRule, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster, make_config
from tests.integration.coordinator.apps.dev.test_quickstart import Running
from tests.integration.coordinator.fleet.tasks.test_task_api import Cli
from tests.support.cluster import Cluster
from tests.support.faults.freezing import freeze
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

FAST = PoolScalingSettings("gpt", instances_max=8, window_s=1, scale_out_cooldown_s=1, scale_in_cooldown_s=1)


class Pool:
    """The pool "gpt" of a running cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.client = cluster.client()
        self._tasks: list[TaskHandle] = []

    def wait(self, what: str, condition: Callable[[ScalingStatus], object]) -> ScalingStatus:
        return wait_until(lambda: next(filter(condition, self.client.scaling.status().pools), None), what)

    def wait_size(self, size: int) -> None:
        self.wait(f"{size} instances", lambda now: (now.desired, now.ready, now.draining) == (size, size, 0))

    def wait_rounds(self, count: int) -> None:
        """Let the autoscaler evaluate the pool several more times."""
        times: set[int] = set()

        def is_done(now: ScalingStatus) -> bool:
            times.add(now.decision.at_unix_ms)
            return len(times) > count

        self.wait(f"{count} evaluations", is_done)

    def history(self) -> list[ScalingDecision]:
        return list(self.client.scaling.history("gpt").pools[0].decisions)

    def hold(self, count: int) -> None:
        """Submit tasks that run until `release`."""
        arguments = {"until": str(self.cluster.directory / "release")}
        self._tasks += [self.client.tasks.submit("hold", arguments) for _ in range(count)]

    def release(self) -> None:
        """Let the tasks finish, and check that none was interrupted."""
        (self.cluster.directory / "release").touch()
        for task in self._tasks:
            assert task.result(WAIT_S)
            assert len(task.wait().attempts) == 1


@contextmanager
def start_pool(directory: Path, settings: PoolScalingSettings, masters: int = 1) -> Iterator[Pool]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=1, replicas=1),
            scaling=ScalingSettings((settings,)),
            provisioner=replace(config.provisioner, app="tests.support.apps.scaling:app"),
        )

    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(directory, masters=masters, workers=1, change=change) as cluster,
    ):
        patch.setenv("PYTHONPATH", str(ROOT))
        patch.setenv("SCALING_APP_CRASH", str(directory / "crash"))
        patch.setenv("SCALING_APP_WAIT", str(directory / "wait"))
        patch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        cluster.start()
        cluster.wait_ready()
        pool = Pool(cluster)
        # A pool that may be empty can shrink before its first instance counts as ready.
        pool.wait("the first instance has started", lambda now: now.ready or now.last_change)
        yield pool


@pytest.mark.behaviour
@pytest.mark.smoke("autoscaling")
def test_a_pool_scales_to_zero_and_back(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A task starts an empty pool and keeps it running while nothing waits. The commands explain and control it."""
    cli = Cli(capsys)
    with start_pool(tmp_path, replace(FAST, instances_min=0, instances_max=1)) as pool:
        pool.wait_size(0)
        pool.hold(1)
        pool.wait_size(1)
        pool.wait_rounds(3)
        assert [each.after for each in pool.history() if each.after != each.before] == [0, 1]
        assert "0 -> 1 (activation" in cli("scale history")
        assert "queue_depth=1" in cli("scale history gpt")
        measured = {"startup_s", "demand_stddev", "sla_time", "throttled_slots"}
        pool.wait("the policy has its inputs", lambda now: measured <= {each.name for each in now.decision.inputs})
        cli("scale pause gpt")
        assert "gpt (paused)" in cli("scale status")
        assert "paused" in cli("scale set gpt 1")
        cli("scale resume gpt")
        assert "use 0 to 1" in cli("scale set gpt 2", 1)
        for command in ("status typo", "history typo", "pause typo", "set typo 1"):
            assert "not autoscaled" in cli(f"scale {command}", 1)
        pool.release()


@pytest.mark.behaviour
@pytest.mark.full
def test_idle_instances_leave_and_missing_metrics_hold(tmp_path: Path) -> None:
    """Five instances shrink to three without interrupting two tasks. Without metrics, three idle instances stay."""
    with start_pool(tmp_path, FAST) as pool:
        scaling = pool.client.scaling
        scaling.set_paused("gpt", True)
        scaling.set_size("gpt", 5)
        pool.wait_size(5)
        pool.hold(2)
        pool.wait("two tasks need three instances", lambda now: now.decision.wanted == 3)
        pool.wait_rounds(2)
        scaling.set_paused("gpt", False)
        pool.wait_size(3)  # A busy instance could not finish draining.
        scaling.set_paused("gpt", True)
        pool.release()

        pool.cluster.kill("w1")
        pool.wait("the metrics expire", lambda now: now.decision.rule == "no_data")
        scaling.set_paused("gpt", False)
        wait_until(lambda: pool.history()[-1].rule == "no_data", "the hold is recorded")
        pool.wait_size(3)
        pool.cluster.start(["w1"])
        pool.wait("the pool shrinks", lambda now: now.desired == 1)


@pytest.mark.full
def test_crashing_instances_cause_an_alert_and_no_climb(tmp_path: Path) -> None:
    """A rule keeps requesting more instances while the first one works and every new one crashes."""
    settings = replace(FAST, rules=(ScalingRule("busy", "utilization > 90", for_s=0),))
    with start_pool(tmp_path, settings) as pool:
        (tmp_path / "crash").touch()
        pool.hold(1)
        pool.wait("starts back off", lambda now: now.start_failures >= 2 and now.decision.limit == "failed starts")

        def firing() -> list[str]:
            return [view.alert.rule for view in pool.client.alerts.list().alerts if view.alert.fired_unix_ms]

        wait_until(lambda: "instance_starts_failing" in firing(), "an alert fires")
        assert max(each.after for each in pool.history()) == 2
        pool.release()


@pytest.mark.full
def test_slow_starts_are_pending_until_they_fail(tmp_path: Path) -> None:
    """The metrics behind instance_unhealthy count a slow start as pending, but not a retry. They survive a restart."""
    with start_pool(tmp_path, FAST) as pool:

        def counts() -> tuple[float | None, ...]:
            values = pool.client.metrics.current("pool").get("gpt", {})
            return values.get("desired_instances"), values.get("pending_instances")

        (tmp_path / "wait").touch()
        pool.client.scaling.set_paused("gpt", True)
        pool.client.scaling.set_size("gpt", 2)
        first = wait_until(lambda: (now := counts())[0] == 2 and now, "the new size is published")
        assert first == (2, 1)
        (tmp_path / "wait").rename(tmp_path / "crash")
        pool.wait("the start is retried", lambda now: now.start_failures and now.starting)
        wait_until(lambda: counts() == (2, 0), "the retry is not pending")

        pool.cluster.kill("w1")
        pool.cluster.kill("m1")
        pool.cluster.start(["m1"])
        pool.cluster.wait_leader()
        wait_until(lambda: counts() == (2, 0), "the desired size is published")
        assert not pool.client.scaling.status().pools[0].decision


@pytest.mark.full
def test_the_status_names_a_failing_provisioner(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The error appears even though no start has failed."""
    succeed, fail = (sys.executable, "-c", "pass"), (sys.executable, "-c", "raise SystemExit(3)")
    provisioner = ProvisionerSettings(
        kind="command", app="unused:app", start_command=succeed, stop_command=succeed, list_command=fail
    )

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, scaling=ScalingSettings((FAST,)), provisioner=provisioner)

    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(tmp_path, masters=1, workers=0, change=change) as cluster,
    ):
        patch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        cluster.start()
        cluster.wait_leader()
        assert not Pool(cluster).wait("the provisioner fails", lambda now: now.start_error).start_failures
        assert "list_command exited with status 3" in Cli(capsys)("scale status")


@pytest.mark.full
def test_a_new_leader_keeps_the_cooldown(tmp_path: Path) -> None:
    """After the leader is killed, the increase is neither repeated nor followed by another."""
    with start_pool(tmp_path, replace(FAST, scale_out_cooldown_s=600), masters=3) as pool:
        pool.hold(1)
        pool.wait_size(2)
        pool.cluster.kill(pool.cluster.wait_leader())
        pool.hold(3)
        status = pool.wait("the cooldown holds", lambda now: now.decision.limit == "scale-out cooldown")
        assert (status.ready, status.starting) == (2, 0)
        assert [each.after for each in pool.history() if each.after != each.before] == [2]
        pool.release()


@pytest.mark.behaviour
@pytest.mark.full
def test_a_pool_without_a_healthy_instance_is_replaced(tmp_path: Path) -> None:
    """The only instance freezes, and another takes over."""
    with start_pool(tmp_path, replace(FAST, instances_max=1)) as pool:
        frozen = pool.client.tasks.submit("hold", {"until": "."}).result(WAIT_S)
        freeze(frozen)
        wait_until(lambda: "emergency" in [each.rule for each in pool.history()], "the emergency is recorded")
        assert pool.client.tasks.submit("hold", {"until": "."}).result(WAIT_S) != frozen


@pytest.mark.full
def test_dev_provisions_its_app_in_a_pool_without_fixed_workers(tmp_path: Path) -> None:
    """No worker serves the pool, so the masters learn its app from `clusterctl dev`."""
    config = make_config(1, 1)
    workers = tuple(replace(each, pools=("default",)) for each in config.workers)
    save_directory(tmp_path / "dev", replace(config, workers=workers, scaling=ScalingSettings((FAST,))))
    dev = Running(
        tmp_path / "dev", tmp_path / "log", "--workers", "1", "--app", "tests.support.apps.example_and_default:app"
    )
    try:
        dev.wait_for("The cluster is running")
        dev.submit_printed_task()
        assert "gpt-" in dev.ctl("scale", "instances").stdout
    finally:
        assert dev.end(signal.SIGTERM) == 0
