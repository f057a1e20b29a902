"""Commands, Python functions and task jobs through planned stops and outages of the masters, on a real cluster."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import Refused
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps.cron_runs import KINDS, gated_job
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.cron_runs:app"
ONCE = ["begin", "end"]

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell and signals")]


class Runs:
    """Jobs whose runs last until the test opens their gate."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self._client: ClusterClient = cluster.client()
        self._directory = directory
        directory.mkdir()

    def start(self, kinds: Iterable[str], retry: str, **fields: Any) -> list[str]:
        """Start a run of each kind, and return the ids of the jobs once they are running."""
        specs = [gated_job(kind, self._directory / f"{kind}-{retry}", retry=retry, **fields) for kind in kinds]
        self._client.cron.apply(specs)
        job_ids = [spec.id for spec in specs]
        wait_until(lambda: all(self.owner(job_id) for job_id in job_ids), "the jobs have owners")
        for job_id in job_ids:
            self._client.cron.trigger(job_id)
        wait_until(lambda: all(self.trace(job_id) for job_id in job_ids), "the runs begin")
        self.wait_for_state(job_ids, "running")
        return job_ids

    def open_gate(self) -> None:
        (self._directory / "open").touch()

    def trace(self, job_id: str) -> list[str]:
        path = self._directory / job_id
        return path.read_text().split() if path.exists() else []

    def owner(self, job_id: str) -> str:
        return self._client.cron.list(job_id=job_id).jobs[0].job.owner

    def launch(self, job_id: str) -> records.Launch:
        return self._client.cron.history(job_id=job_id).launches[0]

    def wait_for_state(self, job_ids: list[str], state: str) -> None:
        wait_until(lambda: {self.launch(job_id).state for job_id in job_ids} == {state}, f"the launches are {state}")

    def assert_ran_once(self, job_ids: list[str]) -> None:
        """Wait for the launches to end, and assert that each succeeded at its first attempt."""
        wait_until(lambda: all(self.launch(job_id).finished_unix_ms for job_id in job_ids), "the launches end")
        for job_id in job_ids:
            launch = self.launch(job_id)
            assert (launch.state, list(launch.earlier_attempts)) == ("succeeded", []), launch
            assert self.trace(job_id) == ONCE, job_id


def short_lease(config: ClusterConfig) -> ClusterConfig:
    session = replace(config.session, heartbeat_s=0.3, suspect_s=0.9, session_lease_s=3.0)
    return replace(config, session=session)


def only_w2_runs_tasks(config: ClusterConfig) -> ClusterConfig:
    first, second = config.workers
    return replace(config, workers=(replace(first, app="", labels=(("first", "yes"),)), second))


def is_down(cluster: LocalCluster, worker_id: str) -> bool:
    return cluster.client().nodes.list(node_id=worker_id).nodes[0].node.state == "down"


def test_a_planned_stop_lets_runs_finish_and_hands_the_jobs_over_at_once(tmp_path: Path) -> None:
    """The standby owns the jobs while the runs still go on, and every run succeeds at its first attempt."""
    with app_cluster(tmp_path / "cluster", APP, step_grace_s=4 * WAIT_S) as cluster:
        cluster.stop(["w2"])  # So that every run starts on w1.
        runs = Runs(cluster, tmp_path / "runs")
        job_ids = runs.start(KINDS, "on_lost") + runs.start(KINDS, "never")
        cluster.start(["w2"])
        cluster.wait_ready()

        cluster.process("w1").request_stop()
        wait_until(lambda: {runs.owner(job_id) for job_id in job_ids} == {"w2"}, "the standby owns the jobs")
        assert not is_down(cluster, "w1")

        runs.open_gate()
        assert cluster.process("w1").wait(WAIT_S)
        runs.assert_ran_once(job_ids)


def test_a_run_that_outlasts_the_grace_is_recorded_as_stopped_by_a_shutdown(tmp_path: Path) -> None:
    """Its retry policy decides what follows. A task is not stopped at all: another worker waits for it."""
    with app_cluster(tmp_path / "cluster", APP, change=only_w2_runs_tasks, step_grace_s=0.5) as cluster:
        runs = Runs(cluster, tmp_path / "runs")
        on_w1 = {"required_labels": {"first": "yes"}}
        never = runs.start(["command", "python"], "never", **on_w1)
        retried = runs.start(["command", "python"], "on_lost", **on_w1)
        tasks = runs.start(["task"], "never", **on_w1) + runs.start(["task"], "on_lost", **on_w1)

        cluster.stop(["w1"])
        runs.wait_for_state(never, "lost")
        for job_id in never:
            launch = runs.launch(job_id)
            assert launch.reason.startswith("stopped by a shutdown of w1"), launch
            assert launch.started_unix_ms
            assert launch.exit_status

        runs.open_gate()
        cluster.start(["w1"])
        runs.wait_for_state(retried + tasks, "succeeded")
        for job_id in retried:
            assert runs.launch(job_id).earlier_attempts[0].reason.startswith("stopped by a shutdown of w1")
            assert runs.trace(job_id) == ["begin", *ONCE]
        assert [runs.trace(job_id) for job_id in tasks] == [ONCE, ONCE]
        assert [runs.trace(job_id) for job_id in never] == [["begin"], ["begin"]]


def test_a_task_that_runs_elsewhere_does_not_delay_a_planned_stop(tmp_path: Path) -> None:
    """Its launch is handed on at once, although the grace is longer than this test waits."""
    with app_cluster(tmp_path / "cluster", APP, change=only_w2_runs_tasks, step_grace_s=4 * WAIT_S) as cluster:
        Runs(cluster, tmp_path / "runs").start(["task"], "never", required_labels={"first": "yes"})
        cluster.process("w1").request_stop()
        assert cluster.process("w1").wait(WAIT_S)
        (tmp_path / "runs" / "open").touch()


def test_only_a_run_that_can_be_retried_is_killed_while_the_masters_are_down(tmp_path: Path) -> None:
    """The others go on, and report when a leader is back."""
    with app_cluster(tmp_path / "cluster", APP, workers=1, change=short_lease) as cluster:
        runs = Runs(cluster, tmp_path / "runs")
        last_attempts = runs.start(KINDS, "never") + runs.start(["command"], "on_failure", attempts_max=1)
        [retried] = runs.start(["command"], "on_lost")

        cluster.kill("m1")
        log = cluster.process("w1").log
        wait_until(lambda: f"launch {retried}/" in log.read_text(), "the end of the lease aborts a run")
        runs.open_gate()
        wait_until(lambda: runs.trace("command-never") == ONCE, "a run ends without the masters")
        cluster.start(["m1"])
        cluster.wait_leader()

        runs.assert_ran_once(last_attempts)
        runs.wait_for_state([retried], "succeeded")
        assert runs.trace(retried) == ["begin", *ONCE]


def test_a_run_without_a_retry_counts_as_running_until_its_worker_is_back(tmp_path: Path) -> None:
    """After a crash nothing overlaps it, and the status says why. The job does not wait for the timeout in vain."""
    with app_cluster(tmp_path / "cluster", APP, change=short_lease) as cluster:
        client = cluster.client()
        runs = Runs(cluster, tmp_path / "runs")
        [job_id] = runs.start(["command"], "never", timeout_s=3_600.0)
        worker = runs.launch(job_id).worker

        cluster.kill(worker)
        wait_until(lambda: is_down(cluster, worker), "the worker is down")
        wait_until(lambda: any(job_id in problem for problem in client.status().problems), "the status names the job")
        with pytest.raises(Refused, match="still running"):
            client.cron.trigger(job_id)

        cluster.start([worker])
        runs.wait_for_state([job_id], "lost")
        runs.open_gate()
        client.cron.trigger(job_id)
        runs.wait_for_state([job_id], "succeeded")
        assert runs.trace(job_id) == ["begin", *ONCE]
