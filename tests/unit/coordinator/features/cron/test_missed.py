"""How the leader's cron controller records times that passed during a pause or under an old schedule."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import (
    CatchUpPolicy,
    CronJob,
    CronJobSpec,
    LaunchState,
    OverlapPolicy,
    SkippedInterval,
)
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.scheduler.catch_up import MISSED_COUNT_MAX
from coordinator.features.cron.scheduler.skip_recorder import (
    JOBS_AT_ONCE,
    SKIP_RECORDS_MAX,
    TIMES_PER_STEP,
    skip_records,
)
from tests.support.drivers.cron import START_MS, CronHarness, every_second

WEEK_S = 7 * 86_400


def pause(harness: CronHarness, paused: bool = True, job_id: str = "tick") -> None:
    """Pause or resume a job."""
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id=job_id, paused=paused))


def pause_all(harness: CronHarness, paused: bool = True) -> None:
    """Pause or resume all jobs."""
    settings = types_pb2.Settings(replicas=2, cron_paused=paused)
    harness.accept(change_settings=command_pb2.ChangeSettings(settings=settings))


def edit(harness: CronHarness, spec: CronJobSpec) -> None:
    """Change a job."""
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec)))


def reasons(harness: CronHarness) -> list[tuple[int, str]]:
    """Return (seconds since the start, reason) for each skipped time."""
    skipped = [launch for launch in harness.history() if launch.state is LaunchState.SKIPPED]
    return [((launch.scheduled_at_ms - START_MS) // 1_000, launch.reason) for launch in skipped]


@pytest.mark.parametrize("catch_up", CatchUpPolicy)
def test_a_pause_of_a_week_makes_few_records(catch_up: CatchUpPolicy) -> None:
    """The latest times get a record each and the rest share one; none is caught up."""
    harness = CronHarness(every_second(catch_up=catch_up))
    harness.lead()
    pause(harness)
    harness.advance(60)
    harness.clock.advance(WEEK_S - 60)
    harness.tick()
    assert harness.proposed == []
    pause(harness, False)
    assert len(harness.proposed) == 2
    shared, *single = reasons(harness)
    assert single == [(WEEK_S - back, "the job was paused") for back in reversed(range(SKIP_RECORDS_MAX))]
    assert shared == (
        WEEK_S - SKIP_RECORDS_MAX,
        f"the job was paused; this record covers more than {MISSED_COUNT_MAX} times since 2026-01-01T12:00:01Z",
    )
    assert harness.orders == []
    harness.advance(1)
    assert harness.event_log()[-1] == (WEEK_S + 1, "COMMITTED")
    assert JOBS.of(harness.state)["tick"].skipped_intervals == ()


def test_next_leader_finishes_recording_skipped_times() -> None:
    """After a leader change with a record in flight, the next leader finishes without loss or duplicates."""
    for is_applied in (True, False):
        harness = CronHarness(every_second())
        harness.lead()
        pause(harness)
        harness.advance(30)
        harness.hold = True
        pause(harness, False)
        harness.release()
        harness.control = None
        if is_applied:
            harness.apply(harness.held[0].command)
        assert len(harness.history()) == (1 + SKIP_RECORDS_MAX if is_applied else 1)
        harness.hold = False
        harness.lead()
        seconds = [second for second, _ in reasons(harness)]
        assert seconds == list(range(30 - SKIP_RECORDS_MAX, 31))
        assert "this record covers 10 times since 2026-01-01T12:00:01Z" in reasons(harness)[0][1]


def test_new_leader_records_times_skipped_by_a_pause_and_an_edit() -> None:
    """Times skipped without a leader are recorded in order, each by the schedule then in effect."""
    spec = every_second(overlap=OverlapPolicy.ALLOW)
    harness = CronHarness(spec)
    harness.clock.advance(2)
    edit(harness, replace(spec, schedule="*/2 * * * * *"))
    harness.clock.advance(2.5)
    pause(harness)
    harness.clock.advance(3)
    edit(harness, replace(spec, schedule="*/5 * * * * *"))
    harness.clock.advance(5)
    pause(harness, False)
    harness.clock.advance(10)
    harness.lead()
    changed, paused = "the schedule was changed", "the job was paused"
    assert reasons(harness) == [(1, changed), (2, changed), (4, paused), (6, paused), (10, paused)]
    assert harness.event_log()[5:] == [(15, "COMMITTED"), (20, "COMMITTED")]


def test_an_edit_within_a_pause_is_recorded_at_once() -> None:
    """Times of the old schedule are recorded during the pause, and the rest after the resume."""
    harness = CronHarness(every_second())
    harness.lead()
    pause_all(harness)
    harness.advance(2)
    edit(harness, every_second(schedule="*/2 * * * * *"))
    assert reasons(harness) == [(1, "all jobs were paused"), (2, "all jobs were paused")]
    harness.advance(3)
    assert len(reasons(harness)) == 2
    pause_all(harness, False)
    assert reasons(harness)[2:] == [(4, "all jobs were paused")]


@pytest.mark.parametrize("is_edited_first", [False, True])
def test_in_flight_decision_is_refused_after_an_edit(is_edited_first: bool) -> None:
    """A launch by the old schedule that reaches the log after an edit is refused; the new schedule's times launch.

    This also holds if the edit has the earlier timestamp and its entry was still in flight.
    """
    harness = CronHarness(every_second())
    harness.lead()
    harness.hold = True
    harness.advance(1)
    [commit] = harness.held
    assert commit.command.commit_launch.scheduled_at_unix_ms == START_MS + 1_000
    since_s = 0.1 if is_edited_first else 0.0
    harness.clock.step_wall(-since_s)
    edit(harness, every_second(schedule="*/2 * * * * *"))
    harness.clock.step_wall(since_s)
    harness.release()
    harness.hold = False
    harness.advance(1)
    assert harness.event_log() == ([(2, "COMMITTED")] if is_edited_first else [(1, "SKIPPED"), (2, "COMMITTED")])


def test_clock_step_over_a_pause_launches_no_paused_time() -> None:
    """Whatever the wall clock does around a resume, times before its log time are recorded and not launched."""
    for step_s in (-20.0, 20.0):
        harness = CronHarness(every_second(catch_up=CatchUpPolicy.ALL, overlap=OverlapPolicy.ALLOW))
        harness.lead()
        pause(harness)
        harness.advance(30)
        harness.clock.step_wall(step_s)
        pause(harness, False)
        closed_ms = JOBS.of(harness.state)["tick"].closed_until_ms
        harness.clock.step_wall(-step_s)
        harness.advance(40)
        launched = [launch for launch in harness.history() if launch.state is not LaunchState.SKIPPED]
        assert launched
        assert all(launch.scheduled_at_ms > closed_ms for launch in launched)
        times = [launch.scheduled_at_ms for launch in harness.history()]
        assert times == list(range(times[0], times[-1] + 1, 1_000))


def test_a_job_that_waits_for_a_worker_says_why_it_was_not_launched() -> None:
    """Times waiting for a worker at a pause are recorded as paused, and stop waiting."""
    harness = CronHarness(every_second(start_deadline_s=10.0, catch_up=CatchUpPolicy.NONE), workers=("w1",))
    harness.suspect("w1")
    harness.lead()
    harness.advance(3)
    pause(harness)
    pause(harness, False)
    assert reasons(harness) == [(second, "the job was paused") for second in (1, 2, 3)]
    harness.advance(11.5)
    assert harness.launch(4).reason == "no worker can run it: w1 is unresponsive"


def test_resuming_many_jobs_does_not_block_the_event_loop() -> None:
    """Work per step and the number of jobs recording at once are bounded, and every job finishes soon."""
    specs = [every_second(id=f"job_{number:02}") for number in range(JOBS_AT_ONCE + 10)]
    harness = CronHarness(*specs)
    pause_all(harness)
    harness.lead()
    harness.clock.advance(2 * TIMES_PER_STEP)
    harness.hold = True
    pause_all(harness, False)
    assert len(harness.held) == 1
    for _ in range(JOBS_AT_ONCE):
        harness.advance(0.01)
    assert len(harness.held) == JOBS_AT_ONCE
    harness.hold = False
    harness.release()
    harness.advance(0.4)
    for spec in specs:
        skipped = [launch for launch in harness.history(spec.id) if launch.state is LaunchState.SKIPPED]
        assert len(skipped) == SKIP_RECORDS_MAX + 1
        assert JOBS.of(harness.state)[spec.id].skipped_intervals == ()


def test_records_cover_each_skipped_interval() -> None:
    """Each interval starts where the previous one ended; one without times or a valid schedule has no records."""
    spec = every_second(schedule="*/10 * * * * *")
    ends = [(15, "*/5 * * * * *"), (16, "* * * *"), (18, "*/30 * * * * *"), (21, "* * * * * *")]
    skipped_intervals = tuple(
        SkippedInterval(WallMs(START_MS + end * 1_000), text, "UTC", f"until {end}") for end, text in ends
    )
    job = CronJob(spec, decided_until_ms=WallMs(START_MS + 5_000), skipped_intervals=skipped_intervals)
    found = [
        ((scheduled_at_ms - START_MS) // 1_000, record.reason)
        for record in skip_records(job)
        for scheduled_at_ms in (*record.earlier, record.scheduled_at_ms)
    ]
    assert found == [(10, "until 15"), (15, "until 15"), (19, "until 21"), (20, "until 21"), (21, "until 21")]
    assert skip_records(replace(job, skipped_intervals=())) == []
