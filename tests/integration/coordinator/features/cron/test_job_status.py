"""What an operator learns about jobs on a real cluster: which ones fail, and where each is defined."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until

LEAP_DAY = "0 0 29 2 *"
CONFIGURED = CronJobSpec(id="configured", schedule=LEAP_DAY, command=("true",))

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX programs")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        monitoring = replace(config.monitoring, interval_s=1.0)
        return replace(config, cron=replace(config.cron, jobs=(CONFIGURED,)), monitoring=monitoring)

    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.support.apps.cron_runs:app", workers=1, change=configure) as running:
        yield running


def test_a_failing_job_of_any_kind_is_a_problem_until_it_succeeds(cluster: LocalCluster) -> None:
    """The status names each job, and the built-in alert fires and resolves."""
    client = cluster.client()
    failing = [
        records.CronJobSpec(id="exits", schedule=LEAP_DAY, command=["false"]),
        records.CronJobSpec(id="missing", schedule=LEAP_DAY, command=["no-such-program"]),
        records.CronJobSpec(id="slow", schedule=LEAP_DAY, command=["sleep", "600"], timeout_s=0.2),
        records.CronJobSpec(id="raises", schedule=LEAP_DAY, python="tests.support.launch_targets:failing"),
        records.CronJobSpec(id="submits", schedule=LEAP_DAY, task="broken"),
    ]

    def apply_and_run(specs: list[records.CronJobSpec]) -> None:
        client.cron.apply(specs)
        wait_until(lambda: all(view.job.owner for view in client.cron.list().jobs), "the jobs have owners")
        for spec in specs:
            client.cron.trigger(spec.id)

    def named() -> list[records.CronJobSpec]:
        problems = " ".join(problem for problem in client.status().problems if "cron" in problem)
        return [spec for spec in failing if spec.id in problems]

    def is_firing() -> bool:
        alerts = client.alerts.list().alerts
        return any(view.alert.rule == "cron_jobs_failing" and view.state == "firing" for view in alerts)

    apply_and_run(failing)
    wait_until(lambda: named() == failing, "the status names every job")
    wait_until(is_firing, "the alert fires")

    apply_and_run([records.CronJobSpec(id=spec.id, schedule=LEAP_DAY, command=["true"]) for spec in failing])
    wait_until(lambda: not named() and not is_firing(), "the problem ends")


def test_a_job_of_the_configuration_is_changed_only_there(cluster: LocalCluster, tmp_path: Path) -> None:
    """`cron delete` and `cron apply` are refused with the remedies, and apply nothing else of the file."""
    client = cluster.client()
    jobs = tmp_path / "jobs.yaml"
    jobs.write_text(
        "- {id: other, schedule: '@daily', command: ['true']}\n"
        "- {id: configured, schedule: '@daily', command: ['true']}\n"
    )
    wait_until(lambda: client.cron.list(job_id="configured"), "the job is created")

    for arguments in (("delete", "configured"), ("apply", jobs), ("apply", jobs, "--dry-run")):
        done = run_clusterctl("--config", cluster.config_path, "cron", *arguments)
        assert done.returncode == 1, done.stdout
        assert "cluster.toml" in done.stderr
        assert "clusterctl cron pause configured" in done.stderr

    schedules = {view.job.spec.id: view.job.spec.schedule for view in client.cron.list().jobs}
    assert schedules["configured"] == LEAP_DAY
    assert "other" not in schedules
