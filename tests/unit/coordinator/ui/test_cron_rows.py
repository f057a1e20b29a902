"""The rows of the cron page's table of jobs."""

from datetime import UTC, datetime

import pytest

from coordinator.api.records import CronJob, CronJobSpec, CronJobView, Launch
from coordinator.ui.pages.cron import job_rows


def job(job_id, *, parent="", schedule="@daily", time_zone="UTC", **fields):
    spec = CronJobSpec(id=job_id, schedule=schedule, time_zone=time_zone)
    return CronJobView(job=CronJob(spec=spec, parent=parent), **fields)


def test_a_failure_on_one_machine_is_the_result_of_its_job():
    """A later success on another machine does not hide it, and failed jobs come first."""
    failed = Launch(job_id="sweep@w2", state="timed_out", scheduled_at_unix_ms=1)
    succeeded = Launch(job_id="sweep@w1", state="succeeded", scheduled_at_unix_ms=2)
    rows = job_rows(
        [
            job("new"),
            job("sweep"),
            job("sweep@w1", parent="sweep", last_ended=succeeded),
            job("sweep@w2", parent="sweep", last_ended=failed),
        ]
    )
    assert [(row.view.job.spec.id, row.result) for row in rows] == [
        ("sweep", failed),
        ("sweep@w2", failed),
        ("new", None),
        ("sweep@w1", succeeded),
    ]
    assert (rows[0].failing_copies, rows[0].copies) == (1, 2)


def test_a_cancelled_run_does_not_hide_a_failure():
    """The status still calls the job failing."""
    (row,) = job_rows([job("nightly", failure=Launch(state="failed"), last_ended=Launch(state="cancelled"))])
    assert row.has_failed


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "Jul 01 2027 23:00 UTC"),
        ({"time_zone": "Europe/Berlin"}, "Jul 02 2027 01:00 CEST"),
        ({"schedule": "CRON_TZ=Asia/Tokyo 0 8 * * *"}, "Jul 02 2027 08:00 JST"),
        ({"time_zone": "Mars/Olympus"}, "Jul 01 2027 23:00 UTC"),
    ],
)
def test_the_next_time_is_in_the_zone_of_its_job(fields, expected):
    """The zone may be in the schedule, or unknown to the dashboard's machine."""
    at_ms = round(datetime(2027, 7, 1, 23, tzinfo=UTC).timestamp() * 1_000)
    (row,) = job_rows([job("nightly", next_unix_ms=[at_ms], **fields)])
    assert row.next_date == expected
