"""Times that passed during a pause or under an old schedule: the state machine records them and never launches them."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob, LaunchState, SkippedInterval
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.cron.machine.launches import RECORDS_MAX
from coordinator.features.cron.machine.skipped import SKIPPED_INTERVALS_MAX
from coordinator.features.cron.machine.tables import JOBS, LAUNCH_TIMES, LAUNCHES
from tests.support.drivers.machine import MachineDriver

MINUTELY, OTHER = "* * * * *", "*/2 * * * *"
STALE = command_pb2.REFUSAL_CODE_STALE


def cluster(*jobs: str) -> MachineDriver:
    """Return a driver with two workers and minutely jobs."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.add_worker("a")
    driver.add_worker("b")
    for job_id in jobs or ("j",):
        apply_job(driver, job_id)
    return driver


def apply_job(driver: MachineDriver, job_id: str = "j", **fields: Any) -> None:
    """Create or edit a job."""
    spec = types_pb2.CronJobSpec(**{"id": job_id, "schedule": MINUTELY, "command": ["true"], **fields})
    driver.accept(apply_job=command_pb2.ApplyJob(spec=spec))


def pause(driver: MachineDriver, paused: bool = True, job_id: str = "j") -> None:
    """Pause or resume a job."""
    driver.accept(set_job_paused=command_pb2.SetJobPaused(job_id=job_id, paused=paused))


def pause_all(driver: MachineDriver, paused: bool = True) -> None:
    """Pause or resume all jobs."""
    settings = types_pb2.Settings(replicas=2, cron_paused=paused)
    driver.accept(change_settings=command_pb2.ChangeSettings(settings=settings))


def job(driver: MachineDriver, job_id: str = "j") -> CronJob:
    """Return the job's current state."""
    return JOBS.of(driver.state)[job_id]


def skip(at_ms: int, **fields: Any) -> command_pb2.RecordNoLaunch:
    """Return a command that records a skipped time."""
    skipped = types_pb2.LAUNCH_STATE_SKIPPED
    return command_pb2.RecordNoLaunch(
        job_id="j", scheduled_at_unix_ms=at_ms, state=skipped, reason="the job was paused", **fields
    )


def launch(at_ms: int, **fields: Any) -> command_pb2.CommitLaunch:
    """Return a command that commits a scheduled launch."""
    return command_pb2.CommitLaunch(job_id="j", scheduled_at_unix_ms=at_ms, worker="a", **fields)


def test_paused_times_are_recorded_in_order_and_never_launched() -> None:
    """After a resume, times in the pause can be recorded but not launched; later times launch normally."""
    driver = cluster()
    before = job(driver).decided_until_ms
    pause(driver)
    driver.time_ms = WallMs(driver.time_ms + 600_000)
    pause(driver, False)
    resumed = driver.time_ms
    assert job(driver).skipped_intervals == (SkippedInterval(resumed, MINUTELY, "UTC", "the job was paused"),)
    assert (job(driver).decided_until_ms, job(driver).closed_until_ms) == (before, resumed)
    for at_ms in (before + 60_000, resumed):
        refusal = driver.refuse(commit_launch=launch(at_ms))
        assert (refusal.code, "is not launched: the job was paused" in refusal.message) == (STALE, True)
    driver.accept(record_no_launch=skip(before + 60_000))
    assert driver.refuse(record_no_launch=skip(before + 60_000)).code == STALE
    assert job(driver).closed_until_ms == resumed
    driver.accept(record_no_launch=skip(resumed))
    assert job(driver).skipped_intervals == ()
    driver.accept(commit_launch=launch(resumed + 1_000))
    states = [LAUNCHES.of(driver.state)[("j", at_ms)].state for at_ms in LAUNCH_TIMES.of(driver.state)["j"]]
    assert states == [LaunchState.SKIPPED, LaunchState.SKIPPED, LaunchState.COMMITTED]


def test_one_command_records_many_times_or_none() -> None:
    """Each earlier time gets its own record; an invalid or stale list changes nothing."""
    driver = cluster()
    pause(driver)
    driver.time_ms = WallMs(driver.time_ms + 600_000)
    pause(driver, False)
    first = job(driver).decided_until_ms + 1_000
    for wrong in ([first, first], [first + 9_000], list(range(first, first + RECORDS_MAX + 1))):
        refusal = driver.refuse(record_no_launch=skip(first + 9_000, earlier_unix_ms=wrong))
        assert refusal.code == command_pb2.REFUSAL_CODE_INVALID
    transition = driver.accept(record_no_launch=skip(first + 9_000, earlier_unix_ms=[first, first + 5_000]))
    assert LAUNCH_TIMES.of(driver.state)["j"] == (first, first + 5_000, first + 9_000)
    assert "and 2 earlier times since" in transition.records[-1].message
    late = skip(first + 60_000, earlier_unix_ms=[first + 9_000])
    assert driver.refuse(record_no_launch=late).code == STALE


def test_empty_skipped_interval_is_dropped_by_the_next_launch() -> None:
    """A skipped interval without scheduled times is dropped by the next decision."""
    driver = cluster()
    pause(driver)
    pause(driver, False)
    assert job(driver).skipped_intervals != ()
    driver.accept(commit_launch=launch(driver.time_ms + 30_000))
    assert job(driver).skipped_intervals == ()


def test_skipped_interval_keeps_its_original_schedule() -> None:
    """Each skipped interval keeps its own schedule, time zone and reason."""
    driver = cluster()
    apply_job(driver, schedule=OTHER)
    pause(driver)
    apply_job(driver, schedule=OTHER, time_zone="Europe/Berlin")
    apply_job(driver, schedule=OTHER, time_zone="Europe/Berlin", description="the same times")
    pause_all(driver)
    pause(driver, False)
    pause_all(driver, False)
    assert [(past.schedule, past.time_zone, past.reason) for past in job(driver).skipped_intervals] == [
        (MINUTELY, "UTC", "the schedule was changed"),
        (OTHER, "UTC", "the job was paused"),
        (OTHER, "Europe/Berlin", "the job was paused"),
        (OTHER, "Europe/Berlin", "all jobs were paused"),
    ]


def test_global_resume_leaves_individually_paused_jobs_alone() -> None:
    """A job paused on its own gets its skipped interval, and the reason, from its own resume."""
    driver = cluster("j", "k")
    pause(driver)
    pause_all(driver)
    pause_all(driver, False)
    assert job(driver).skipped_intervals == ()
    assert [past.reason for past in job(driver, "k").skipped_intervals] == ["all jobs were paused"]
    pause(driver, False)
    assert [past.reason for past in job(driver).skipped_intervals] == ["the job was paused"]


def test_consecutive_pauses_merge_into_one_interval() -> None:
    """Repeated pauses and resumes merge into one skipped interval."""
    driver = cluster()
    for _ in range(3 * SKIPPED_INTERVALS_MAX):
        pause(driver)
        pause(driver, False)
    assert job(driver).skipped_intervals == (SkippedInterval(driver.time_ms, MINUTELY, "UTC", "the job was paused"),)


def test_edits_within_a_second_add_no_interval() -> None:
    """An edit within the same second adds no interval but still closes the times up to it."""
    driver = cluster()
    for number in range(3 * SKIPPED_INTERVALS_MAX):
        driver.time_ms = WallMs(driver.time_ms - 999)
        apply_job(driver, schedule=OTHER if number % 2 else "@hourly")
        assert job(driver).closed_until_ms == driver.time_ms
        assert len(job(driver).skipped_intervals) <= 1


def test_oldest_skipped_interval_is_dropped_at_the_limit() -> None:
    """The number of skipped intervals is bounded, and the event log notes when one is dropped."""
    driver = cluster()
    for number in range(SKIPPED_INTERVALS_MAX):
        apply_job(driver, schedule=OTHER if number % 2 else "@hourly")
    first, second = job(driver).skipped_intervals[:2]
    transition = driver.accept(
        apply_job=command_pb2.ApplyJob(
            spec=types_pb2.CronJobSpec(id="j", schedule=MINUTELY, command=["true"], time_zone="Asia/Tokyo")
        )
    )
    assert len(job(driver).skipped_intervals) == SKIPPED_INTERVALS_MAX
    assert (job(driver).decided_until_ms, job(driver).skipped_intervals[0]) == (first.until_ms, second)
    assert any("may have no record" in record.message for record in transition.records)


@pytest.mark.parametrize("command", ["launch", "record"])
def test_decision_made_before_an_edit_is_refused_as_stale(command: str) -> None:
    """A decision made before an edit of the schedule is refused as stale."""
    driver = cluster()
    seen_ms = job(driver).closed_until_ms
    at_ms = driver.time_ms + 60_000  # The leader's clock was ahead of the edit's log time.
    apply_job(driver, schedule=OTHER)
    make: Any = {"launch": launch, "record": skip}[command]
    operation = {"launch": "commit_launch", "record": "record_no_launch"}[command]
    refusal = driver.refuse(**{operation: make(at_ms, closed_until_unix_ms=seen_ms)})
    assert (refusal.code, "before the job was resumed or rescheduled" in refusal.message) == (STALE, True)
    driver.accept(**{operation: make(at_ms, closed_until_unix_ms=job(driver).closed_until_ms)})


def test_in_flight_records_survive_another_pause() -> None:
    """Records in flight survive another pause, and log entries without `closed_until` still replay."""
    driver = cluster()
    pause(driver)
    driver.time_ms = WallMs(driver.time_ms + 600_000)
    pause(driver, False)
    seen_ms = job(driver).closed_until_ms
    pause(driver)
    pause(driver, False)
    driver.accept(record_no_launch=skip(seen_ms - 60_000, closed_until_unix_ms=seen_ms))
    driver.accept(commit_launch=launch(driver.time_ms + 60_000))


def test_skipped_intervals_survive_a_snapshot() -> None:
    driver = cluster()
    apply_job(driver, schedule=OTHER, time_zone="Europe/Berlin")
    pause(driver)
    pause(driver, False)
    assert JOBS.of(decode_snapshot(encode_snapshot(driver.state)))["j"] == job(driver)
