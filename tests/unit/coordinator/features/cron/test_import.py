"""Schedules and job definitions from other schedulers keep their meaning, or are refused by name."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pytest
from celery.schedules import crontab_parser
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st

from coordinator.cli.main import cli
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJobSpec, OverlapPolicy
from coordinator.common.schedule.parser import Schedule, schedule_error
from coordinator.features.cron.cli import crontab_origin
from coordinator.features.cron.cli.job_file import load_jobs

START_MS = WallMs(1_798_761_600_000 - 1)
"""Just before Friday, 2027-01-01."""
CRON_JOB = """
apiVersion: batch/v1
kind: CronJob
metadata: {name: report, namespace: billing}
spec:
  schedule: "5/20 3 */2 * MON"
  timeZone: Asia/Tokyo
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      backoffLimit: 1
      template:
        spec:
          volumes: [{name: data}]
          containers:
            - image: reports
              command: [report]
              args: ["$(MODE)", "$$(MODE)"]
              env: [{name: MODE, value: full}, {name: KEY, valueFrom: {}}]
"""


def times(expression: str, count: int) -> list[datetime]:
    assert schedule_error(expression) is None
    found = Schedule(expression, "UTC").between(START_MS, WallMs(2 * START_MS), count)
    return [datetime.fromtimestamp(time_ms / 1000, UTC) for time_ms in found]


def convert(directory: Path, text: str, *options: str) -> tuple[list[CronJobSpec], Result]:
    with mock.patch.object(crontab_origin, "_read_own_crontab", return_value=text):
        result = CliRunner().invoke(cli, ["cron", "import", "-", *options], input=text, catch_exceptions=False)
    (directory / "jobs.yaml").write_text(result.stdout)
    return load_jobs(directory / "jobs.yaml").jobs, result


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("0 0 ? * MON", ["04 00", "11 00", "18 00"]),
        ("0 0 * * SAT-SUN", ["02 00", "03 00", "09 00"]),
        ("0 0 * * sun-sun", ["03 00", "10 00", "17 00"]),
        ("0 5-5/2 * * *", ["01 05", "02 05", "03 05"]),
        ("CRON_TZ=UTC 0 0 * * *", ["01 00", "02 00", "03 00"]),
        ("TZ=Asia/Tokyo @daily", ["01 15", "02 15", "03 15"]),
        ("@at 2027-01-05T10:00:00Z", ["05 10"]),
        ("CRON_TZ=Asia/Tokyo @at 2027-01-05 10:00", ["05 01"]),
    ],
)
def test_accepted_schedules(expression: str, expected: list[str]) -> None:
    assert [f"{time:%d %H}" for time in times(expression, 3)] == expected


@pytest.mark.parametrize(
    "expression",
    ["5/10 * * * *", "0 22-2 * * *", "? * * * *", "5-5/0 * * * *", "CRON_TZ=Mars @daily", "@at", "@at tomorrow"],
)
def test_refused_schedules(expression: str) -> None:
    assert schedule_error(expression)


@pytest.mark.parametrize(
    ("template", "directive", "low", "high"),
    [
        ("{} * * * *", "%M", 0, 59),
        ("0 {} * * *", "%H", 0, 23),
        ("0 0 {} 1 *", "%d", 1, 31),
        ("0 0 1 {} *", "%m", 1, 12),
        ("0 0 * * {}", "%w", 0, 6),
    ],
)
@given(data=st.data())
def test_ranges_and_steps_agree_with_celery(
    template: str, directive: str, low: int, high: int, data: st.DataObject
) -> None:
    values = st.integers(low, high)
    ranges = st.just("*") | st.tuples(values, values).map(lambda ends: f"{min(ends)}-{max(ends)}")
    terms = values.map(str) | ranges | st.builds("{}/{}".format, ranges, st.integers(1, 70))
    field = ",".join(data.draw(st.lists(terms, min_size=1, max_size=3)))
    ours = {int(time.strftime(directive)) for time in times(template.format(field), high + 1)}
    assert ours == crontab_parser(high - low + 1, low).parse(field)


def test_a_kubernetes_cron_job_is_converted(tmp_path: Path) -> None:
    (job,), result = convert(tmp_path, CRON_JOB)
    assert (job.id, job.schedule, job.time_zone) == ("billing-report", "5-59/20 3 1-31/2 * MON", "Asia/Tokyo")
    assert job.command == ("report", "full", "$(MODE)")
    assert (job.overlap, job.attempts_max, result.exit_code) == (OverlapPolicy.CANCEL_PREVIOUS, 2, 0)
    assert "CronJob billing/report: the command runs on a worker without volumes, image, the variable KEY" in (
        result.stderr
    )


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("command: [report]", "", "entrypoint"),
        ("timeZone: Asia/Tokyo", "suspend: true", "suspended"),
        ("volumes", "initContainers", "several containers"),
        ("jobTemplate", "other", "jobTemplate"),
    ],
)
def test_a_cron_job_without_an_equivalent_is_skipped(tmp_path: Path, old: str, new: str, reason: str) -> None:
    jobs, result = convert(tmp_path, CRON_JOB.replace(old, new))
    assert (jobs, result.exit_code) == ([], 1)
    assert reason in result.stderr
