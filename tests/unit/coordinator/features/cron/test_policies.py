"""Overlap policies, jitter, required labels and manual launches, with the cron controller on the real machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, LaunchState, OverlapPolicy, RetryPolicy
from coordinator.features.cron.codec import job_spec_to_proto
from tests.support.drivers.cron import START_MS, CronHarness, every_second, report_of

CANCEL = OverlapPolicy.CANCEL_PREVIOUS
ONE_AT_A_TIME = (OverlapPolicy.SKIP, OverlapPolicy.QUEUE, CANCEL)


def led(seconds: float, **fields: object) -> CronHarness:
    """Lead an every-second job for `seconds`, and start its first launch if there is one."""
    harness = CronHarness(every_second(**fields))
    harness.lead(dispatch_timeout_s=1_000.0)
    harness.advance(min(seconds, 1))
    if harness.orders:
        harness.start(harness.orders[0])
    harness.advance(max(0.0, seconds - 1))
    return harness


def begun(harness: CronHarness) -> list[tuple[int, int]]:
    """Return the scheduled second and attempt of each dispatch."""
    return [((o.launch.scheduled_at_ms - START_MS) // 1_000, o.launch.attempt) for o in harness.orders]


# Allow


def test_allow_policy_respects_the_overlap_limit() -> None:
    """With `allow`, at most `overlap_limit` launches run at once; further times are skipped until one ends."""
    harness = led(3, overlap=OverlapPolicy.ALLOW, overlap_limit=2)
    assert harness.event_log() == [(1, "RUNNING"), (2, "COMMITTED"), (3, "SKIPPED")]
    assert harness.launch(3).reason == "2 launches have not ended, overlap_limit = 2"
    harness.finish(harness.orders[1])
    harness.advance(2)
    assert harness.event_log()[3:] == [(4, "COMMITTED"), (5, "SKIPPED")]


def test_waiting_retry_counts_as_overlap() -> None:
    """A launch between two attempts counts for the overlap policy as if it ran."""
    fields = {"retry": RetryPolicy.ON_FAILURE, "retry_backoff_s": 2.0}
    harness = led(1, overlap=OverlapPolicy.ALLOW, overlap_limit=1, **fields)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.advance(1)
    assert harness.event_log() == [(1, "WAITING"), (2, "SKIPPED")]
    harness = led(1, overlap=OverlapPolicy.SKIP, **fields)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.advance(1)
    assert harness.launch(2).reason == "previous launch of 12:00:01Z waiting for attempt 2"
    harness.advance(1.3)
    assert begun(harness) == [(1, 1), (1, 2)]


# Queue


def test_a_queue_runs_one_at_a_time_in_order() -> None:
    """With `queue` launches wait for the one before, begin when it ends, and beyond the limit are skipped."""
    harness = led(4, overlap=OverlapPolicy.QUEUE, overlap_limit=2)
    assert harness.event_log() == [(1, "RUNNING"), (2, "WAITING"), (3, "WAITING"), (4, "SKIPPED")]
    assert harness.launch(2).reason == "waiting for the launch of 12:00:01Z to end"
    assert harness.launch(4).reason == "2 launches already queued, overlap_limit = 2"
    assert begun(harness) == [(1, 1)]
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    assert begun(harness) == [(1, 1), (2, 1)]
    harness.finish(harness.orders[1])
    assert begun(harness) == [(1, 1), (2, 1), (3, 1)]
    harness.advance(1)
    assert harness.event_log()[4:] == [(5, "WAITING")]


def test_a_queue_waits_for_retries() -> None:
    """A launch that is tried again keeps its place at the head of the queue."""
    harness = led(2, overlap=OverlapPolicy.QUEUE, retry=RetryPolicy.ON_FAILURE)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.advance(1.2)
    assert begun(harness) == [(1, 1), (1, 2)]
    harness.finish(harness.orders[1])
    assert begun(harness) == [(1, 1), (1, 2), (2, 1)]


def test_a_queue_outlives_its_leader() -> None:
    """The queue is in the state, so the next leader starts the next launch when the previous run ends."""
    harness = led(3, overlap=OverlapPolicy.QUEUE)
    first = harness.orders[0].launch
    harness.lead(dispatch_timeout_s=1_000.0)
    harness.report("w1", report_of(first, LaunchState.SUCCEEDED))
    assert begun(harness)[-1] == (2, 1)
    assert harness.launch(3).state is LaunchState.WAITING


def test_a_queued_launch_that_finds_no_worker_is_missed() -> None:
    """Without catch-up a queued launch waits for a worker as long as the start deadline, once its predecessor ended."""
    catch_up = CatchUpPolicy.NONE
    harness = led(2, overlap=OverlapPolicy.QUEUE, start_deadline_s=5.0, retry=RetryPolicy.NEVER, catch_up=catch_up)
    for worker in ("w2", "w3"):
        harness.expire(worker)
    harness.advance(10)  # No deadline applies while the previous run continues.
    assert harness.launch(2).state is LaunchState.WAITING
    harness.shut_down("w1")
    harness.advance(4.9)
    assert harness.launch(2).state is LaunchState.WAITING
    harness.advance(0.2)
    assert harness.launch(2).state is LaunchState.MISSED
    assert harness.launch(2).reason == "no worker could run it: w1 is down, w2 is down, w3 is down"


def test_the_time_in_a_queue_does_not_count_for_the_start_deadline() -> None:
    """A launch that waits for its predecessor to end or stop starts afterwards, however long that takes."""
    for overlap in (OverlapPolicy.QUEUE, CANCEL):
        fields = {"overlap": overlap, "catch_up": CatchUpPolicy.NONE, "schedule": "* * * * *"}
        harness = CronHarness(every_second(start_deadline_s=5.0, overlap_limit=1, **fields))
        harness.lead(dispatch_timeout_s=1_000.0)
        harness.advance(60)
        harness.start(harness.orders[0])
        harness.advance(300)
        waiting = [launch for launch in harness.history() if launch.state is LaunchState.WAITING]
        assert len(waiting) == 1
        state = LaunchState.SUCCEEDED if overlap is OverlapPolicy.QUEUE else LaunchState.CANCELLED
        harness.report("w1", report_of(harness.orders[0].launch, state))
        assert harness.orders[-1].launch.key == waiting[0].key
        late_s = (harness.clock.wall_ms() - waiting[0].due_ms) / 1_000
        assert late_s == (240 if overlap is OverlapPolicy.QUEUE else 0)  # With CANCEL, only the newest is kept.


# Cancel previous


def test_cancel_previous_stops_the_run_and_then_launches() -> None:
    """With `cancel_previous` the run is told to stop; the new launch begins once the worker says so."""
    harness = led(2, overlap=CANCEL)
    assert harness.event_log() == [(1, "RUNNING"), (2, "WAITING")]
    assert [(stop.attempt, stop.reason) for stop in harness.stops] == [(1, "superseded by the launch of 12:00:02Z")]
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.CANCELLED))
    assert harness.event_log() == [(1, "CANCELLED"), (2, "COMMITTED")]
    assert begun(harness) == [(1, 1), (2, 1)]


def test_cancel_previous_keeps_only_the_newest_waiting_launch() -> None:
    """While the old run is stopping, only the newest waiting launch is kept."""
    harness = led(4, overlap=CANCEL)
    assert harness.event_log() == [(1, "RUNNING"), (2, "CANCELLED"), (3, "CANCELLED"), (4, "WAITING")]
    assert harness.launch(2).reason == "superseded by the launch of 12:00:03Z"
    assert len(harness.stops) == 1
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    assert begun(harness) == [(1, 1), (4, 1)]


def test_next_leader_cancels_the_run_being_replaced() -> None:
    """A leader that finds a launch waiting to replace another one tells that one to stop."""
    harness = led(1, overlap=CANCEL)
    harness.hold = True
    harness.advance(1)
    commit = harness.held[0].command
    harness.control = None
    harness.apply(commit)
    harness.hold = False
    assert not harness.launch(1).cancel_reason
    harness.lead()
    assert harness.launch(1).cancel_reason == "superseded by the launch of 12:00:02Z"
    assert len(harness.stops) == 1


# All policies


@pytest.mark.parametrize("overlap", ONE_AT_A_TIME)
def test_only_allow_policy_runs_attempts_concurrently(overlap: OverlapPolicy) -> None:
    """With every policy but `allow` a job never has two attempts at once, through retries and lost workers."""
    harness = led(1, overlap=overlap, retry=RetryPolicy.ON_FAILURE, attempts_max=2)
    for round_number in range(30):
        open_launches = [launch for launch in harness.history() if not launch.state.has_ended]
        running = [launch for launch in open_launches if launch.worker]
        assert len(running) <= 1
        if running and round_number % 3 == 0:
            ends = LaunchState.CANCELLED if running[0].cancel_reason else LaunchState.FAILED
            harness.report(running[0].worker, report_of(running[0], ends))
        harness.advance(0.7)
    assert len(begun(harness)) > 3


def test_policy_change_keeps_queued_launches_in_order() -> None:
    """After an edit from `queue` to `skip`, queued launches still run in order; later times are skipped meanwhile."""
    harness = led(3, overlap=OverlapPolicy.QUEUE)
    edited = types_pb2.CronJobSpec(
        id="tick", schedule="* * * * * *", command=["true"], overlap=types_pb2.OVERLAP_POLICY_SKIP
    )
    harness.accept(apply_job=command_pb2.ApplyJob(spec=edited))
    harness.advance(1)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.finish(harness.orders[1])
    harness.finish(harness.orders[2])
    assert begun(harness) == [(1, 1), (2, 1), (3, 1)]
    assert harness.event_log()[3:] == [(4, "SKIPPED")]
    harness.advance(1)
    assert harness.event_log()[4:] == [(5, "COMMITTED")]


def trigger(harness: CronHarness) -> str:
    """Trigger the job without force and return the refusal, if any."""
    commit = command_pb2.CommitLaunch(job_id="tick", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL, check_overlap=True)
    return harness.apply(command_pb2.Command(commit_launch=commit)).refusal.message


@pytest.mark.parametrize(
    ("overlap", "states", "stops"),
    [
        (OverlapPolicy.SKIP, ["COMMITTED"], 0),
        (OverlapPolicy.ALLOW, ["COMMITTED", "COMMITTED"], 0),
        (OverlapPolicy.QUEUE, ["COMMITTED", "WAITING", "WAITING"], 0),
        (OverlapPolicy.CANCEL_PREVIOUS, ["COMMITTED", "CANCELLED", "CANCELLED", "WAITING"], 1),
    ],
)
def test_manual_launches_follow_the_policy(overlap: OverlapPolicy, states: list[str], stops: int) -> None:
    """Four triggers in a row are treated like four scheduled times; a forced one starts regardless."""
    harness = CronHarness(every_second(overlap=overlap, overlap_limit=2))
    harness.lead()
    assert [trigger(harness) for _ in range(4)].count("") == len(states)
    assert [launch.state.name for launch in harness.history()] == states
    assert len(harness.stops) == stops
    forced = command_pb2.CommitLaunch(job_id="tick", worker="w2", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    harness.accept(commit_launch=forced)
    assert harness.orders[-1].node_id == "w2"


def test_a_scheduled_time_is_skipped_during_a_manual_run() -> None:
    """The policy applies in both directions."""
    harness = CronHarness(every_second())
    harness.lead()
    trigger(harness)
    harness.advance(1)
    assert harness.launch(1).state is LaunchState.SKIPPED


def test_a_trigger_that_races_with_the_schedule_does_not_overlap() -> None:
    """A trigger committed just before an in-flight scheduled launch runs after it."""
    harness = CronHarness(every_second())
    harness.lead()
    harness.hold = True
    harness.advance(1)
    assert trigger(harness) == ""
    harness.hold = False
    harness.tick()
    [first] = harness.orders
    harness.finish(first)
    assert len(harness.orders) == 2


def test_pause_cancels_waiting_launches() -> None:
    """A pause cancels waiting launches, and the resume does not bring them back."""
    harness = led(3, overlap=OverlapPolicy.QUEUE)
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
    assert harness.event_log() == [(1, "RUNNING"), (2, "CANCELLED"), (3, "CANCELLED")]
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.advance(2)
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=False))
    harness.advance(1)
    assert begun(harness) == [(1, 1), (6, 1)]


def test_in_flight_assignment_is_refused_after_a_pause() -> None:
    """An assignment of a queued launch applied after the pause is refused, and the launch stays cancelled."""
    harness = led(2, overlap=OverlapPolicy.QUEUE)
    harness.hold = True
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.release()
    assert [held.command.WhichOneof("operation") for held in harness.held] == ["assign_launch"]
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
    harness.hold = False
    harness.advance(3)
    assert harness.event_log() == [(1, "SUCCEEDED"), (2, "CANCELLED")]
    assert begun(harness) == [(1, 1)]


# Jitter


def jittered(job_id: str = "tick", **fields: object) -> CronJobSpec:
    """Return a minutely job that starts up to 30 s late."""
    return CronJobSpec(
        id=job_id,
        schedule="* * * * *",
        command=("true",),
        jitter_s=30.0,
        overlap=OverlapPolicy.ALLOW,
        **fields,  # type: ignore[arg-type]
    )


def test_jitter_is_fixed_and_below_its_bound() -> None:
    """A job's jitter depends on its id alone; many jobs of one schedule fill the range; 0 means none."""
    amounts = [jittered(f"job_{number}").jitter_ms for number in range(300)]
    assert amounts == [jittered(f"job_{number}", description="x").jitter_ms for number in range(300)]
    assert all(0 <= amount < 30_000 for amount in amounts)
    assert len({amount // 3_000 for amount in amounts}) == 10
    assert every_second(jitter_s=0.0).jitter_ms == 0


def test_jitter_moves_the_start_and_not_the_identity() -> None:
    """A launch is committed after the jitter, under its scheduled time, and records when it was due."""
    spec = jittered()
    harness = CronHarness(spec)
    harness.lead()
    harness.advance(60 + (spec.jitter_ms - 1) / 1_000)
    assert harness.history() == []
    harness.advance(0.001)
    assert harness.event_log() == [(60, "COMMITTED")]
    launch = harness.launch(60)
    assert launch.due_ms == START_MS + 60_000 + spec.jitter_ms == launch.committed_ms
    harness.finish(harness.orders[0])
    assert harness.launch(60).lateness_ms == -spec.jitter_ms  # The fake worker reports the scheduled time.


def test_the_start_deadline_counts_from_when_it_is_due() -> None:
    """A time with jitter waits for a worker until its deadline after the jittered time."""
    spec = jittered(start_deadline_s=20.0, catch_up=CatchUpPolicy.NONE)
    harness = CronHarness(spec, workers=("w1",))
    harness.suspect("w1")
    harness.lead()
    harness.advance(60 + spec.jitter_ms / 1_000 + 20)
    assert harness.history() == []
    harness.advance(0.01)
    assert harness.event_log() == [(60, "MISSED")]


def test_clock_steps_with_jitter_neither_repeat_nor_lose_launches() -> None:
    """A step back before the due time waits; one forward over several times is caught up; none is doubled."""
    spec = jittered(catch_up=CatchUpPolicy.NONE, start_deadline_s=10.0)
    harness = CronHarness(spec)
    harness.lead(dispatch_timeout_s=1_000.0)
    harness.advance(60 + spec.jitter_ms / 1_000 - 0.5)
    harness.clock.step_wall(-30)
    harness.advance(30)
    assert harness.history() == []
    harness.advance(0.5)
    assert harness.event_log() == [(60, "COMMITTED")]
    harness.clock.step_wall(-40)
    harness.advance(60)
    assert harness.event_log() == [(60, "COMMITTED")]
    harness.clock.step_wall(200)
    harness.advance(60)
    seconds = [second for second, _ in harness.event_log()]
    assert seconds == list(range(60, 60 * len(seconds) + 1, 60))
    assert harness.launch(120).reason == "the wall clock stepped forward over it"
    assert harness.event_log()[-1][1] == "COMMITTED"


def test_another_schedule_or_a_resume_within_the_jitter_never_launches_retroactively() -> None:
    """A time scheduled before an edit or resume, but due after it, is recorded as skipped."""
    spec = jittered()
    for change in ("edit", "resume"):
        harness = CronHarness(spec)
        harness.lead()
        harness.advance(60.1)
        if change == "edit":
            edited = replace(spec, schedule="*/1 * * * *")
            harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(edited)))
        else:
            harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
            harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=False))
        harness.advance(59)
        assert harness.event_log() == [(60, "SKIPPED")]
        assert harness.launch(60).reason == ("the schedule was changed" if change == "edit" else "the job was paused")
        harness.advance(31)
        assert harness.event_log()[1:] == [(120, "COMMITTED")]


def test_edit_with_the_same_schedule_drops_no_times() -> None:
    """A time that was scheduled before an edit and is decided after it is launched, or recorded, by the new rules."""
    spec = jittered()
    for edited in (replace(spec, description="better"), replace(spec, jitter_s=0.0)):
        harness = CronHarness(spec)
        harness.lead(dispatch_timeout_s=1_000.0)
        harness.advance(60.1)
        harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(edited)))
        harness.advance(30)
        assert harness.event_log() == [(60, "COMMITTED")]
        assert harness.launch(60).due_ms == START_MS + 60_000 + edited.jitter_ms
    # A master that starts with a changed cluster.toml applies it before deciding the times that passed.
    harness = CronHarness(spec)
    harness.clock.advance(200)
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(replace(spec, catch_up=CatchUpPolicy.NONE))))
    harness.lead()
    harness.advance(0.1)
    assert harness.event_log()[0] == (60, "MISSED")
    assert harness.launch(60).reason == "no leader"
    # A time that waits for a worker keeps waiting.
    spec = replace(spec, catch_up=CatchUpPolicy.NONE)
    harness = CronHarness(spec, workers=())
    harness.lead()
    harness.advance(100)
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(replace(spec, description="better"))))
    harness.advance(60)
    assert harness.launch(60).reason == "no worker can run it: it has no owner"


# Labels


def test_the_record_of_a_missed_time_names_the_labels() -> None:
    """A job whose required labels no worker has is recorded as missed with them, with and without an owner."""
    for owners in ((), ("w1",)):
        spec = CronJobSpec(
            id="tick",
            schedule="* * * * *",
            command=("true",),
            required_labels=(("disk", "nvme"), ("gpu", "yes")),
            start_deadline_s=5.0,
            catch_up=CatchUpPolicy.NONE,
        )
        harness = CronHarness(spec)
        harness.assign("tick", *owners)
        harness.lead()
        harness.advance(66)
        [launch] = harness.history()
        assert launch.state is LaunchState.MISSED
        assert launch.reason == "no worker can run it: no worker has the labels disk=nvme, gpu=yes"
        assert harness.orders == []
