"""The leader's cron controller over the real state machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, LaunchState, OverlapPolicy, RetryPolicy
from coordinator.core.control.interface import ProposalEnded
from coordinator.features.cron.actions import SendLaunch
from coordinator.features.cron.launches.tracker import RETRY_S
from coordinator.features.cron.machine.tables import JOBS
from tests.support.drivers.cron import START_MS, CronHarness, every_second, report_of

MINUTELY = CronJobSpec(id="minutely", schedule="* * * * *", command=("true",))


def minutely(**fields: object) -> CronJobSpec:
    """Return a minutely job whose launches may overlap, so that they are independent."""
    return CronJobSpec(
        id="tick",
        schedule="* * * * *",
        command=("true",),
        overlap=OverlapPolicy.ALLOW,
        **fields,  # type: ignore[arg-type]
    )


def started(harness: CronHarness) -> SendLaunch:
    """Lead until the first launch is dispatched, and confirm its start."""
    harness.lead()
    harness.advance(1)
    order = harness.orders[0]
    harness.report(order.node_id, report_of(order.launch, LaunchState.RUNNING))
    assert harness.launch(1).state is LaunchState.RUNNING
    return order


# When and where


def test_launch_is_committed_before_dispatch() -> None:
    """A due launch is first committed with its worker, and dispatched only once that is applied."""
    harness = CronHarness(every_second())
    harness.hold = True
    harness.lead()
    harness.advance(1)
    [proposal] = harness.held
    expected = command_pb2.CommitLaunch(
        job_id="tick",
        scheduled_at_unix_ms=START_MS + 1_000,
        worker="w1",
        trigger=types_pb2.LAUNCH_TRIGGER_SCHEDULE,
        due_unix_ms=START_MS + 1_000,
        closed_until_unix_ms=START_MS,
    )
    assert proposal.command.commit_launch == expected
    assert proposal.command.cause.startswith("cron/tick/")
    assert harness.orders == []
    harness.release()
    [order] = harness.orders
    assert order == SendLaunch("w1", harness.launch(1), JOBS.of(harness.state)["tick"].spec)


def test_wakes_exactly_when_due_and_at_least_every_second() -> None:
    """The next wake is the due moment on the monotonic clock, or a second from now when that is later."""
    harness = CronHarness(MINUTELY)
    harness.lead()
    assert harness.wake == pytest.approx(harness.clock.monotonic() + 1.0)
    harness.clock.advance(59.25)
    harness.tick()
    assert harness.wake == pytest.approx(harness.clock.monotonic() + 0.75)


def test_one_proposal_per_job_is_in_flight() -> None:
    """However often it is called, a job has one proposal in flight, and jobs do not wait for each other."""
    harness = CronHarness(every_second(), every_second(id="tock"))
    harness.hold = True
    harness.lead()
    for _ in range(5):
        harness.advance(1)
    assert sorted(p.command.commit_launch.job_id for p in harness.held) == ["tick", "tock"]


def test_goes_to_a_standby_when_the_owner_does_not_serve() -> None:
    """The first of owner and standbys that serves gets the launch."""
    harness = CronHarness(every_second())
    harness.suspect("w1")
    harness.lead()
    harness.advance(1)
    assert harness.launch(1).worker == "w2"


def test_waits_for_a_worker_then_launches_late() -> None:
    """Without a serving worker a due time waits; the first worker that serves gets it."""
    harness = CronHarness(minutely(), workers=("w1",))
    harness.suspect("w1")
    harness.lead()
    harness.advance(70)
    assert harness.history() == []
    harness.accept(activate_node=command_pb2.ActivateNode(node_id="w1", incarnation="1"))
    assert harness.event_log() == [(60, "COMMITTED")]


def test_records_that_no_worker_could_run_it() -> None:
    """Without a worker or catch-up, a time is missed after the start deadline, and the reason names the workers."""
    spec = minutely(start_deadline_s=30.0, catch_up=CatchUpPolicy.NONE)
    harness = CronHarness(spec, workers=("w1", "w2"))
    harness.suspect("w1")
    harness.expire("w2")
    harness.lead()
    harness.advance(60 + 30)
    assert harness.history() == []
    harness.advance(0.01)
    [launch] = harness.history()
    assert launch.state is LaunchState.MISSED
    assert launch.reason == "no worker can run it: w1 is unresponsive, w2 is down"


@pytest.mark.parametrize(
    ("policy", "launched"), [(CatchUpPolicy.LATEST, [540, 600]), (CatchUpPolicy.ALL, [*range(60, 601, 60)])]
)
def test_time_without_a_worker_is_caught_up_later(policy: CatchUpPolicy, launched: list[int]) -> None:
    """While no worker serves, times of a job with catch-up stay undecided; afterwards its policy applies."""
    harness = CronHarness(minutely(catch_up=policy), workers=("w1", "w2"))
    harness.lead()
    harness.advance(30)
    harness.expire("w1")
    harness.suspect("w2")
    harness.advance(300)
    harness.expire("w2")
    harness.advance(60)
    harness.lead()  # The next leader leaves them undecided, too.
    harness.advance(240)
    assert harness.history() == []
    harness.add_worker("w2", incarnation="2")
    harness.heartbeat("w2", slots_free=100)
    harness.advance(1)
    event_log = harness.event_log()
    assert [second for second, _ in event_log] == list(range(60, 601, 60))
    assert [second for second, state in event_log if state == "COMMITTED"] == launched
    reasons = {launch.reason for launch in harness.history() if launch.state is LaunchState.MISSED}
    assert all(reason.startswith("no worker could run it: w1 is down, w2 is down; only") for reason in reasons)
    assert bool(reasons) is (policy is CatchUpPolicy.LATEST)
    times = [launch.not_before_ms for launch in harness.history() if launch.not_before_ms]
    assert len(set(times)) == len(times)


def test_catch_up_resumes_when_a_worker_returns() -> None:
    """When the last worker is lost, undecided times go to the next plan and throttled launches keep waiting."""
    spec = minutely(catch_up=CatchUpPolicy.ALL, start_deadline_s=10.0, overlap_limit=99)
    harness = CronHarness(spec, workers=("w1",))
    harness.clock.advance(630)
    harness.hold = True
    harness.lead()
    harness.heartbeat("w1", slots_free=0)
    for _ in range(2):
        harness.release()
    harness.suspect("w1")
    harness.hold = False
    harness.lead()
    harness.advance(100)
    assert [state for _, state in harness.event_log()] == ["WAITING", "WAITING"]
    harness.accept(activate_node=command_pb2.ActivateNode(node_id="w1", incarnation="1"))
    harness.heartbeat("w1", slots_free=100)
    harness.advance(3)
    assert harness.event_log() == [(second, "COMMITTED") for second in range(60, 721, 60)]


def test_the_most_urgent_class_gets_the_free_slots() -> None:
    """Of jobs due at the same time, the most urgent is decided first and so gets a scarce slot."""
    classes = {"a": 5, "b": 3, "c": 5, "z": 0}
    specs = [replace(MINUTELY, id=job_id, priority_class=number) for job_id, number in classes.items()]
    for is_new_leader in (False, True):
        harness = CronHarness(*specs, workers=("w1",))
        if is_new_leader:
            harness.clock.advance(61)
        harness.lead()
        harness.open_session("w1")
        harness.heartbeat("w1", slots_free=2)
        harness.advance(0 if is_new_leader else 60)
        assert [command.commit_launch.job_id for command in harness.proposed] == ["z", "b", "a", "c"]
        assert [order.launch.job_id for order in harness.orders[:2]] == ["z", "b"]


# Overlap and pause


def test_skips_while_the_previous_launch_runs() -> None:
    """With `skip`, a time due during an earlier launch is recorded as skipped, naming that launch."""
    harness = CronHarness(every_second())
    order = started(harness)
    harness.advance(2)
    assert harness.event_log() == [(1, "RUNNING"), (2, "SKIPPED"), (3, "SKIPPED")]
    assert harness.launch(2).reason == "previous launch of 12:00:01Z still running on w1"
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    harness.advance(1)
    assert harness.event_log()[-1] == (4, "COMMITTED")


def test_allows_overlapping_launches() -> None:
    """With `allow`, each time is launched alongside the running ones."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    harness.lead()
    harness.advance(3)
    assert harness.event_log() == [(1, "COMMITTED"), (2, "COMMITTED"), (3, "COMMITTED")]


@pytest.mark.parametrize("everything", [False, True])
def test_paused_job_records_skipped_times(everything: bool) -> None:
    """Nothing is launched during a pause; the skipped times are recorded with the reason after the resume."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    harness.lead()
    harness.advance(1)

    def pause(paused: bool) -> None:
        if everything:
            settings = types_pb2.Settings(replicas=2, cron_paused=paused)
            harness.accept(change_settings=command_pb2.ChangeSettings(settings=settings))
        else:
            harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=paused))

    pause(True)
    harness.advance(5)
    assert harness.event_log() == [(1, "COMMITTED")]
    pause(False)
    assert harness.event_log()[1:] == [(second, "SKIPPED") for second in range(2, 7)]
    assert {launch.reason for launch in harness.history()[1:]} == {
        "all jobs were paused" if everything else "the job was paused"
    }
    harness.advance(1)
    assert harness.event_log()[6:] == [(7, "COMMITTED")]


def test_an_edit_takes_effect_at_once() -> None:
    """An edited schedule applies from the edit on, not retroactively."""
    harness = CronHarness(minutely())
    harness.lead()
    harness.advance(10)
    new = command_pb2.ApplyJob(spec=types_pb2.CronJobSpec(id="tick", schedule="* * * * * *", command=["true"]))
    harness.accept(apply_job=new)
    harness.advance(1)
    assert harness.event_log() == [(11, "COMMITTED")]


# Catch-up


def test_a_leader_gap_within_the_start_deadline_loses_nothing() -> None:
    """Every time in a gap shorter than the start deadline is launched late.

    Times no later than a failover start at once; the others are throttled.
    """
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW, overlap_limit=100))
    harness.lead()
    harness.advance(3)
    harness.control = None
    harness.clock.advance(40)
    harness.lead()
    assert [second for second, _ in harness.event_log()] == list(range(1, 44))
    assert len(harness.orders) == 3 + 3 + 6 + 1  # The new leader dispatches the committed launches again.
    for name in ("w1", "w2", "w3"):
        harness.heartbeat(name, slots_free=100)
    harness.advance(0.95)
    assert len(harness.orders) == 13 + 9
    harness.advance(2.55)
    assert [state for _, state in harness.event_log()] == ["COMMITTED"] * (43 + 3)
    assert len({order.launch.key for order in harness.orders}) == 43 + 3


@pytest.mark.parametrize(
    ("policy", "window_s", "limit", "launched"),
    [
        (CatchUpPolicy.NONE, 3_600.0, 10, [600]),
        (CatchUpPolicy.LATEST, 3_600.0, 10, [540, 600]),
        (CatchUpPolicy.LATEST, 1.0, 10, [540, 600]),
        (CatchUpPolicy.ALL, 3_600.0, 10, [60, 120, 180, 240, 300, 360, 420, 480, 540, 600]),
        (CatchUpPolicy.ALL, 3_600.0, 3, [420, 480, 540, 600]),
        (CatchUpPolicy.ALL, 250.0, 10, [420, 480, 540, 600]),
    ],
)
def test_catch_up(policy: CatchUpPolicy, window_s: float, limit: int, launched: list[int]) -> None:
    """Of ten minutes without a leader each policy launches its share; the rest are recorded as missed."""
    harness = CronHarness(minutely(catch_up=policy, catch_up_window_s=window_s, catch_up_limit=limit))
    harness.clock.advance(630)
    harness.lead()
    harness.advance(1)
    event_log = harness.event_log()
    assert [second for second, _ in event_log] == list(range(60, 601, 60))
    assert [second for second, state in event_log if state == "COMMITTED"] == launched
    missed = [launch for launch in harness.history() if launch.state is LaunchState.MISSED]
    assert all(launch.reason.startswith("no leader") for launch in missed)


def test_a_long_gap_is_recorded_in_bounded_form() -> None:
    """Of 1,000 missed seconds, the last hundred get a record each and the earlier ones share one."""
    harness = CronHarness(every_second(catch_up=CatchUpPolicy.NONE, start_deadline_s=1.0))
    harness.clock.advance(1_000)
    harness.lead()
    missed = [launch for launch in harness.history() if launch.state is LaunchState.MISSED]
    assert len(missed) == 101
    assert missed[0].reason == "no leader; this record covers 898 times since 2026-01-01T12:00:01Z"
    assert harness.launch(899).state is LaunchState.MISSED
    assert harness.launch(999).state is LaunchState.COMMITTED
    assert harness.launch(1_000).state is LaunchState.SKIPPED


def test_a_wall_clock_that_steps_back_launches_nothing_twice() -> None:
    """After a step back nothing is decided until the wall clock is where it was."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    harness.lead()
    harness.advance(10)
    harness.clock.step_wall(-5)
    harness.advance(5)
    assert len(harness.history()) == 10
    harness.advance(2)
    assert [second for second, _ in harness.event_log()] == list(range(1, 13))


def test_forward_clock_step_follows_the_catch_up_policy() -> None:
    """Times skipped by a forward step follow the catch-up policy, and their records name the step."""
    harness = CronHarness(minutely(catch_up=CatchUpPolicy.NONE))
    harness.lead()
    harness.advance(30)
    harness.clock.step_wall(200)
    harness.advance(1)
    assert harness.event_log() == [(60, "MISSED"), (120, "MISSED"), (180, "COMMITTED")]
    assert harness.launch(60).reason == "the wall clock stepped forward over it"


# Proposals that fail


def test_a_failed_proposal_is_decided_again_from_the_state() -> None:
    """A proposal with an unknown outcome is not repeated at once; it is decided again from the state later."""
    harness = CronHarness(every_second())
    harness.hold = True
    harness.lead()
    harness.advance(1)
    harness.release(lose=True)
    assert not harness.held
    harness.advance(RETRY_S)
    [proposal] = harness.held
    assert proposal.command.commit_launch.scheduled_at_unix_ms == START_MS + 1_000


def test_a_proposal_that_was_applied_although_it_failed_is_not_repeated() -> None:
    """When the state shows a decision whose outcome was unknown, the next time is decided, not the same."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    harness.hold = True
    harness.lead()
    harness.advance(1)
    command = harness.held[0].command
    harness.release(lose=True)
    harness.apply(command)
    harness.advance(1)
    assert [p.command.commit_launch.scheduled_at_unix_ms for p in harness.held] == [START_MS + 2_000]
    assert [order.launch.scheduled_at_ms for order in harness.orders] == [START_MS + 1_000]


def test_a_result_before_its_state_decides_nothing() -> None:
    """A result that comes before the entry's changes does not lead to a decision on the old state."""
    harness = CronHarness(every_second())
    harness.hold = True
    harness.lead()
    harness.advance(1)
    harness.release(result_first=True)
    assert len(harness.proposed) == 1
    assert len(harness.orders) == 1


def test_a_refused_decision_does_not_spin() -> None:
    """A refusal is followed by a pause, not by the same proposal at once."""
    harness = CronHarness(every_second())
    harness.hold = True
    harness.lead()
    harness.advance(1)
    token = harness.held.popleft().token
    refusal = command_pb2.Refusal(code=command_pb2.REFUSAL_CODE_PRECONDITION, message="no")
    harness.feed(ProposalEnded(token, command_pb2.CommandResult(refusal=refusal), None))
    assert not harness.held
    harness.advance(RETRY_S)
    assert len(harness.held) == 1


# Launches in flight


def test_an_unconfirmed_dispatch_is_resent_to_the_same_worker() -> None:
    """A slow worker may have started the process, so the timeout never creates a second attempt."""
    harness = CronHarness(every_second())
    harness.lead(dispatch_timeout_s=5.0)
    harness.advance(1 + 4.9)
    assert len(harness.orders) == 1
    harness.advance(0.2)
    assert [(order.node_id, order.launch.attempt) for order in harness.orders] == [("w1", 1), ("w1", 1)]


def test_launch_is_lost_after_its_last_attempt() -> None:
    """After the last attempt the launch is lost, and says so."""
    harness = CronHarness(every_second(attempts_max=2, timeout_s=1.0))
    harness.lead(dispatch_timeout_s=5.0)
    harness.advance(1)
    harness.expire("w1")
    harness.expire("w2")
    harness.advance(11)
    launch = harness.launch(1)
    assert (launch.attempt, launch.state) == (2, LaunchState.LOST)
    assert launch.reason == "w2 is down; attempt 2 was the last"


def test_retry_never_policy_keeps_the_launch_on_its_worker() -> None:
    """With `never` a launch that may have started stays with its worker, and is lost with it."""
    harness = CronHarness(every_second(retry=RetryPolicy.NEVER))
    harness.lead()
    harness.advance(1)
    harness.suspect("w1")
    harness.advance(20)
    assert harness.launch(1).state is LaunchState.COMMITTED  # The worker may still report.
    harness.shut_down("w1")
    launch = harness.launch(1)
    assert (launch.state, launch.attempt, launch.reason) == (LaunchState.LOST, 1, "w1 was shut down")
    assert {order.node_id for order in harness.orders if order.launch.scheduled_at_ms == START_MS + 1_000} == {"w1"}


def test_undelivered_launch_is_reassigned_from_a_suspect_worker() -> None:
    """A launch committed after its worker disconnected moves on suspicion; a running one waits for the lease."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    order = started(harness)
    harness.close_session("w1")
    harness.advance(1)
    harness.suspect("w1")
    assert (harness.launch(1).worker, harness.launch(1).state) == ("w1", LaunchState.RUNNING)
    assert (harness.launch(2).worker, harness.launch(2).attempt) == ("w2", 2)
    harness.expire("w1")
    assert (harness.launch(1).state, harness.launch(1).attempt) == (LaunchState.WAITING, 1)
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    assert harness.acks[-1].refusal == "attempt 1 was abandoned; the current attempt is 2"
    harness.advance(1.1)
    assert (harness.launch(1).worker, harness.launch(1).attempt) == ("w2", 2)
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    assert harness.acks[-1].refusal == "attempt 1 was abandoned; the current attempt is 2"
    assert harness.launch(1).state is LaunchState.COMMITTED


def test_a_lost_run_waits_for_a_worker_for_its_start_deadline() -> None:
    """A retry without an available worker waits for the start deadline; then the launch is lost."""
    harness = CronHarness(minutely(start_deadline_s=20.0), workers=("w1",))
    harness.lead()
    harness.advance(60)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.RUNNING))
    harness.expire("w1")
    harness.advance(20.8)  # The backoff of about a second comes first.
    assert harness.launch(60).state is LaunchState.WAITING
    harness.advance(0.4)
    assert harness.launch(60).state is LaunchState.LOST
    assert harness.launch(60).reason == "w1 is down; no worker could take the next attempt: w1 is down"


def test_a_lost_run_goes_to_the_first_worker_that_appears() -> None:
    """A worker that is admitted while a lost run waits takes the next attempt at once."""
    harness = CronHarness(minutely(), workers=("w1",))
    harness.lead()
    harness.advance(60)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.RUNNING))
    harness.expire("w1")
    harness.advance(5)
    harness.open_session("w1")
    harness.add_worker("w1", incarnation="2")
    launch = harness.launch(60)
    assert (launch.attempt, launch.worker, launch.state) == (2, "w1", LaunchState.COMMITTED)


def test_reports_are_committed_before_they_are_acked() -> None:
    """Start and result become commands; each ack follows the entry that holds what was reported."""
    harness = CronHarness(every_second())
    harness.lead()
    harness.advance(1)
    harness.hold = True
    [order] = harness.orders
    harness.report("w1", report_of(order.launch, LaunchState.RUNNING))
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    assert harness.acks == []
    assert [p.command.WhichOneof("operation") for p in harness.held] == ["start_launch"]
    harness.release()
    assert [ack.state for ack in harness.acks] == [types_pb2.LAUNCH_STATE_RUNNING]
    assert [p.command.WhichOneof("operation") for p in harness.held] == ["finish_launch"]
    harness.release()
    assert [(r.state, r.refusal) for r in harness.acks[1:]] == [(types_pb2.LAUNCH_STATE_SUCCEEDED, "")]
    assert harness.launch(1).state is LaunchState.SUCCEEDED


def test_reports_that_need_no_command_are_answered_at_once() -> None:
    """Repeated reports are acked and those for unknown, foreign or ended launches are refused, without a proposal."""
    harness = CronHarness(every_second())
    order = started(harness)
    harness.acks.clear()
    proposals = len(harness.proposed)
    harness.report("w1", report_of(order.launch, LaunchState.RUNNING))
    harness.report("w2", report_of(order.launch, LaunchState.SUCCEEDED))
    unknown = report_of(order.launch, LaunchState.SUCCEEDED)
    unknown.scheduled_at_unix_ms += 1
    harness.report("w1", unknown)
    assert len(harness.proposed) == proposals
    harness.report("w1", report_of(order.launch, LaunchState.FAILED))
    harness.report("w1", report_of(order.launch, LaunchState.FAILED))
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    assert [ack.refusal for ack in harness.acks] == [
        "",
        "this attempt belongs to w1",
        "unknown launch; it was deleted or pruned from the history",
        "",
        "",
        "the launch has ended as FAILED",
    ]


def test_a_lost_report_proposal_is_proposed_again() -> None:
    """A result whose proposal failed is proposed again after a pause, without a second report of the worker."""
    harness = CronHarness(minutely())
    harness.lead()
    harness.advance(60)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.RUNNING))
    harness.hold = True
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.release(lose=True)
    assert harness.launch(60).state is LaunchState.RUNNING
    harness.hold = False
    harness.advance(RETRY_S)
    assert harness.launch(60).state is LaunchState.SUCCEEDED
    assert harness.acks[-1].state == types_pb2.LAUNCH_STATE_SUCCEEDED


# Sessions and leaders


def test_dispatches_are_resent_on_a_new_session() -> None:
    """A committed launch missing from the Hello is dispatched again, and its timeout restarts."""
    harness = CronHarness(minutely())
    harness.lead(dispatch_timeout_s=5.0)
    harness.advance(60 + 4)
    harness.open_session("w1")
    assert [order.node_id for order in harness.orders] == ["w1", "w1"]
    harness.advance(4)
    assert harness.launch(60).attempt == 1


def test_result_in_a_hello_counts_as_reported() -> None:
    """A result in a Hello is committed, and the launch is not dispatched again."""
    harness = CronHarness(minutely())
    harness.lead()
    harness.advance(60)
    harness.open_session("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED), session=7)
    assert harness.launch(60).state is LaunchState.SUCCEEDED
    assert len(harness.orders) == 1
    assert len(harness.acks) == 1


def test_a_worker_that_comes_back_without_the_run_has_lost_it() -> None:
    """A running launch that its worker's Hello does not name goes to its next attempt."""
    harness = CronHarness(minutely())
    harness.lead()
    harness.advance(60)
    running = report_of(harness.orders[0].launch, LaunchState.RUNNING)
    harness.report("w1", running)
    harness.open_session("w1", running)
    assert harness.launch(60).attempt == 1
    harness.open_session("w1")
    assert harness.launch(60).state is LaunchState.WAITING
    harness.advance(1.1)
    launch = harness.launch(60)
    assert (launch.attempt, launch.worker) == (2, "w2")
    assert launch.earlier_attempts[0].reason == "w1 reconnected without the run"


def test_new_leader_resends_dispatches_and_retries_lost_launches() -> None:
    """A new leader dispatches committed launches again and retries those whose worker is down."""
    harness = CronHarness(every_second(overlap=OverlapPolicy.ALLOW))
    started(harness)
    harness.advance(1)
    harness.control = None
    harness.expire("w1")
    harness.orders.clear()
    harness.lead()
    assert [(o.node_id, o.launch.attempt) for o in harness.orders] == [("w2", 2)]  # Not started, so no backoff.
    harness.advance(1.1)
    tokens = [(o.node_id, o.launch.scheduled_at_ms - START_MS, o.launch.attempt) for o in harness.orders]
    assert tokens == [("w2", 2_000, 2), ("w2", 3_000, 1), ("w2", 1_000, 2)]


def test_a_deleted_job_is_forgotten() -> None:
    """After a job is deleted nothing of it is launched, and the reports of its runs are refused."""
    harness = CronHarness(every_second())
    order = started(harness)
    harness.accept(delete_job=command_pb2.DeleteJob(job_id="tick"))
    harness.advance(3)
    harness.report("w1", report_of(order.launch, LaunchState.SUCCEEDED))
    assert len(harness.orders) == 1
    assert harness.acks[-1].refusal.startswith("unknown launch")


def test_manual_launch_is_dispatched_like_a_scheduled_one() -> None:
    """A manual launch committed through the API is dispatched like a scheduled one."""
    harness = CronHarness(MINUTELY)
    harness.lead()
    manual = command_pb2.CommitLaunch(job_id="minutely", worker="w2", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    harness.accept(commit_launch=manual)
    [order] = harness.orders
    assert order.node_id == "w2"
    harness.finish(order)
    assert harness.history("minutely")[0].state is LaunchState.SUCCEEDED
