"""One-shot jobs and backfills on a real cluster."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from coordinator.cli.main import cli
from coordinator.common.model import WallMs
from coordinator.common.schedule.parser import format_wall
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.waiting import SLOWDOWN, wait_until

ONCE, PAST = unique_name("once"), unique_name("past")


@pytest.fixture(scope="module")
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return shared_cluster


def cron(cluster: LocalCluster, *arguments: str) -> Result:
    return CliRunner().invoke(cli, ["--config", str(cluster.config_path), "cron", *arguments])


def apply(cluster: LocalCluster, directory: Path, job_id: str, schedule: str) -> Result:
    """Apply a job that appends its scheduled time to `runs`, and fails while `broken` exists."""
    command = ["sh", "-c", "test ! -e broken && echo $LAUNCH_SCHEDULED_AT >> runs"]
    job = {"id": job_id, "schedule": schedule, "command": command, "working_directory": str(directory)}
    (directory / "job.json").write_text(json.dumps(job))
    return cron(cluster, "apply", str(directory / "job.json"))


@pytest.mark.full
def test_a_one_shot_job_runs_once(cluster: LocalCluster, tmp_path: Path) -> None:
    assert "in the past" in apply(cluster, tmp_path, ONCE, "@at 2020-01-01T00:00:00Z").stderr
    at = format_wall(WallMs(1000 * int(time.time() + 6 * SLOWDOWN)))
    assert apply(cluster, tmp_path, ONCE, f"@at {at}").exit_code == 0
    wait_until(lambda: "succeeded" in cron(cluster, "history", ONCE).stdout, "the job runs")
    assert (tmp_path / "runs").read_text().split() == [at]
    assert "no next time" in cron(cluster, "show", ONCE).stdout
    assert "unchanged" in apply(cluster, tmp_path, ONCE, f"@at {at}").stdout


def test_a_backfill_runs_in_order_stops_at_a_failure_and_resumes(cluster: LocalCluster, tmp_path: Path) -> None:
    def backfill(last_year: int, *options: str) -> Result:
        return cron(cluster, "backfill", PAST, "--from=2020-01-01T00:00Z", f"--to={last_year}-01-01T00:00Z", *options)

    apply(cluster, tmp_path, PAST, "@yearly")
    wait_until(lambda: '"owner": "w' in cron(cluster, "show", PAST, "-o", "json").stdout, "the job has an owner")
    assert backfill(2022, "--dry-run").stdout.count("would run") == 3
    assert backfill(2020).exit_code == 0
    (tmp_path / "broken").touch()
    assert "(failed)" in backfill(2022).stderr
    (tmp_path / "broken").unlink()
    assert backfill(2022).exit_code == backfill(2020, "--rerun").exit_code == 0
    runs = [line[:19] for line in (tmp_path / "runs").read_text().split()]
    assert runs == [f"{year}-01-01T00:00:00" for year in (2020, 2021, 2022, 2020)]
