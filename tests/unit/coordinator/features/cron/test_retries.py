"""Retry policies, backoff and cancellation, with the leader's cron controller on the real state machine."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJobSpec, Launch, LaunchState, OverlapPolicy, RetryPolicy
from coordinator.features.cron.actions import StopLaunch
from coordinator.features.cron.launches.retries import retry_delay_ms
from tests.support.drivers.cron import OUTLASTED_S, START_MS, CronHarness, report_of


def minutely(**fields: object) -> CronJobSpec:
    """Return a job that is due every minute."""
    return CronJobSpec(id="tick", schedule="* * * * *", command=("true",), **fields)  # type: ignore[arg-type]


def ordered(*, start: bool, **fields: object) -> CronHarness:
    """Return a cluster whose first launch was dispatched to w1, and has started if `start` is set."""
    harness = CronHarness(minutely(**fields))
    harness.lead()
    harness.advance(60)
    if start:
        harness.start(harness.orders[0])
    return harness


def attempts(harness: CronHarness, second: int = 60) -> list[tuple[int, str, str]]:
    """Return the number, worker and state of every attempt of a launch."""
    launch = harness.launch(second)
    earlier = [(it.attempt, it.worker, it.state.name) for it in launch.earlier_attempts]
    return [*earlier, (launch.attempt, launch.worker, launch.state.name)]


# The owner is lost


@pytest.mark.parametrize("retry", RetryPolicy)
def test_an_owner_lost_before_the_start(retry: RetryPolicy) -> None:
    """An unconfirmed attempt is lost when the lease expires, and retried at once unless the policy is `never`."""
    harness = ordered(start=False, retry=retry)
    harness.suspect("w1")
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    harness.expire("w1")
    if retry is RetryPolicy.NEVER:
        harness.advance(OUTLASTED_S)
        assert attempts(harness) == [(1, "w1", "LOST")]
        assert harness.launch(60).reason == "w1 is down"
        assert len(harness.orders) == 1
    else:
        assert attempts(harness) == [(1, "w1", "LOST"), (2, "w2", "COMMITTED")]
        assert [order.node_id for order in harness.orders] == ["w1", "w2"]


@pytest.mark.parametrize("retry", RetryPolicy)
def test_an_owner_lost_during_the_run(retry: RetryPolicy) -> None:
    """A run is lost only when its worker's lease ends; the next attempt follows after a backoff."""
    harness = ordered(start=True, retry=retry)
    harness.suspect("w1")
    assert attempts(harness) == [(1, "w1", "RUNNING")]
    harness.expire("w1")
    if retry is RetryPolicy.NEVER:
        harness.advance(OUTLASTED_S)
        assert attempts(harness) == [(1, "w1", "LOST")]
        assert len(harness.orders) == 1
        return
    assert attempts(harness) == [(1, "w1", "LOST"), (1, "", "WAITING")]
    assert 900 <= harness.launch(60).not_before_ms - START_MS - 60_000 <= 1_100
    harness.advance(0.89)
    assert len(harness.orders) == 1
    harness.advance(0.22)
    assert attempts(harness) == [(1, "w1", "LOST"), (2, "w2", "COMMITTED")]
    assert [order.launch.attempt for order in harness.orders] == [1, 2]


@pytest.mark.parametrize("retry", RetryPolicy)
def test_an_owner_lost_after_the_run_and_before_its_report(retry: RetryPolicy) -> None:
    """A late result is refused if a retry has replaced the run, and counts otherwise."""
    harness = ordered(start=True, retry=retry)
    harness.expire("w1")
    harness.add_worker("w1", incarnation="2")
    result = report_of(harness.orders[0].launch, LaunchState.SUCCEEDED)
    harness.open_session("w1", result, session=2)
    ack = harness.acks[-1]
    if retry is RetryPolicy.NEVER:
        assert ack.refusal == ""
        assert attempts(harness) == [(1, "w1", "SUCCEEDED")]
    else:
        assert ack.refusal == "attempt 1 was abandoned; the current attempt is 2"
        harness.advance(1.2)
        assert attempts(harness) == [(1, "w1", "LOST"), (2, "w2", "COMMITTED")]


@pytest.mark.parametrize("retry", RetryPolicy)
def test_suspect_owner_can_still_report_its_result(retry: RetryPolicy) -> None:
    """A result that comes while the worker is only suspected counts, whatever the policy; nothing is tried again."""
    harness = ordered(start=True, retry=retry)
    harness.suspect("w1")
    harness.open_session("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED), session=2)
    harness.advance(30)
    assert attempts(harness) == [(1, "w1", "SUCCEEDED")]
    assert [(ack.state, ack.refusal) for ack in harness.acks[1:]] == [(types_pb2.LAUNCH_STATE_SUCCEEDED, "")]
    assert len(harness.orders) == 1


@pytest.mark.parametrize("retry", RetryPolicy)
def test_run_missing_from_a_heartbeat_is_lost(retry: RetryPolicy) -> None:
    """A running launch missing from a heartbeat is lost; a listed or unconfirmed one is not."""
    harness = ordered(start=False, retry=retry)
    harness.heartbeat("w1")
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    harness.start(harness.orders[0])
    harness.heartbeat("w1", harness.launch(60))
    harness.heartbeat("w2")
    assert attempts(harness) == [(1, "w1", "RUNNING")]
    harness.heartbeat("w1")
    assert attempts(harness)[0] == (1, "w1", "LOST")
    assert harness.launch(60).state is (LaunchState.LOST if retry is RetryPolicy.NEVER else LaunchState.WAITING)
    told = harness.launch(60).reason if retry is RetryPolicy.NEVER else harness.launch(60).earlier_attempts[0].reason
    assert told == "w1 no longer reports the run"


@pytest.mark.parametrize("retry", RetryPolicy)
def test_dispatch_listed_in_heartbeats_is_not_resent(retry: RetryPolicy) -> None:
    """A dispatch is resent only after heartbeats have not listed it for the timeout."""
    harness = ordered(start=False, retry=retry)
    for _ in range(40):
        harness.heartbeat("w1", harness.launch(60))
        harness.advance(0.5)
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    for _ in range(8):
        harness.heartbeat("w1")
        harness.advance(0.5)
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    harness.advance(0.5)
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    assert [order.node_id for order in harness.orders] == ["w1", "w1"]


def test_heartbeat_does_not_lose_a_run_with_a_pending_result() -> None:
    """While a result waits to be committed, a heartbeat without the run changes nothing."""
    harness = ordered(start=True)
    harness.hold = True
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.heartbeat("w1")
    harness.release()
    assert attempts(harness) == [(1, "w1", "SUCCEEDED")]
    assert not harness.held


# The run fails


@pytest.mark.parametrize("state", [LaunchState.FAILED, LaunchState.TIMED_OUT])
@pytest.mark.parametrize("retry", RetryPolicy)
def test_failed_run_is_retried_only_with_on_failure(retry: RetryPolicy, state: LaunchState) -> None:
    """Only `on_failure` retries a failed run, after a backoff; the report is acked at once."""
    harness = ordered(start=True, retry=retry)
    harness.report("w1", report_of(harness.orders[0].launch, state))
    assert [(ack.state, ack.refusal) for ack in harness.acks[1:]] == [(state.value, "")]
    if retry is not RetryPolicy.ON_FAILURE:
        assert attempts(harness) == [(1, "w1", state.name)]
        harness.advance(30)
        assert len(harness.orders) == 1
        return
    assert attempts(harness) == [(1, "w1", state.name), (1, "", "WAITING")]
    harness.report("w1", report_of(harness.orders[0].launch, state))  # Its ack was lost: it is confirmed again.
    assert harness.acks[-1].refusal == ""
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    assert harness.acks[-1].refusal == f"attempt 1 has ended as {state.name}"
    harness.advance(1.2)
    assert attempts(harness) == [(1, "w1", state.name), (2, "w1", "COMMITTED")]  # The owner is still the first choice.


def test_backoff_doubles_up_to_the_cap_until_attempts_run_out() -> None:
    """Four attempts back off for about 2, 4 and 5 seconds; the last failure is the launch's result."""
    harness = ordered(
        start=True, retry=RetryPolicy.ON_FAILURE, attempts_max=4, retry_backoff_s=2.0, retry_backoff_s_max=5.0
    )
    waits = []
    for number in range(4):
        harness.finish(harness.orders[number], LaunchState.FAILED)
        launch = harness.launch(60)
        waits.append(launch.not_before_ms - harness.clock.wall_ms() if launch.not_before_ms else 0)
        harness.advance(6)
    assert waits[3] == 0
    for wait_ms, nominal_ms in zip(waits, (2_000, 4_000, 5_000), strict=False):
        assert 0.9 * nominal_ms <= wait_ms <= 1.1 * nominal_ms
    assert [state for _, _, state in attempts(harness)] == ["FAILED"] * 4
    assert len(harness.orders) == 4


def test_backoff_jitter_depends_only_on_the_token() -> None:
    """The backoff jitter depends only on the launch token and covers its range."""
    spec = minutely(retry_backoff_s=10.0)
    pauses = [retry_delay_ms(spec, Launch(f"job_{number}", WallMs(START_MS))) for number in range(200)]
    assert pauses == [retry_delay_ms(spec, Launch(f"job_{number}", WallMs(START_MS))) for number in range(200)]
    assert all(9_000 <= pause <= 11_000 for pause in pauses)
    assert len(set(pauses)) > 150


def test_backoff_continues_under_the_next_leader() -> None:
    """A waiting retry starts on time after a leader change."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE, retry_backoff_s=10.0)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    wait_ms = harness.launch(60).not_before_ms - harness.clock.wall_ms()
    harness.advance(3)
    harness.lead()
    harness.advance(wait_ms / 1_000 - 3 - 0.01)
    assert len(harness.orders) == 1
    harness.advance(0.02)
    assert [order.launch.attempt for order in harness.orders] == [1, 2]


def test_backoff_ignores_wall_clock_steps() -> None:
    """Neither a step back by an hour nor one forward changes when a retry begins under the same leader."""
    for step_s in (-3_600, 3_600):
        harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE, retry_backoff_s=10.0, start_deadline_s=9_000.0)
        harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
        harness.clock.step_wall(step_s)
        harness.advance(8.9)
        assert harness.launch(60).state is LaunchState.WAITING
        harness.advance(2.2)
        assert harness.launch(60).attempt == 2


def test_new_leader_waits_at_most_one_backoff_after_a_clock_step() -> None:
    """The log stores a retry's wall time; a new leader that finds it far ahead waits at most one full backoff."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE, retry_backoff_s=10.0)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.clock.step_wall(-3_600)
    harness.lead()
    harness.advance(8.9)
    assert harness.launch(60).state is LaunchState.WAITING
    harness.advance(2.2)
    assert harness.launch(60).attempt == 2


def test_retry_chooses_its_worker_when_it_starts() -> None:
    """The worker is chosen when the attempt starts, not when the backoff does."""
    harness = ordered(start=True)
    harness.expire("w1")
    harness.suspect("w2")
    harness.advance(1.2)
    assert attempts(harness)[-1] == (2, "w3", "COMMITTED")


def test_a_pause_or_an_edit_leaves_retries_alone() -> None:
    """A retry of a paused and edited job goes on, with the new definition; a paused job launches nothing else."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
    edited = types_pb2.CronJobSpec(id="tick", schedule="* * * * *", command=["better"])
    harness.accept(apply_job=command_pb2.ApplyJob(spec=edited))
    harness.advance(1.2)
    harness.finish(harness.orders[1])
    harness.advance(100)
    ordered_as = [(order.launch.attempt, order.spec.command) for order in harness.orders]
    assert ordered_as == [(1, ("true",)), (2, ("better",))]
    assert len(harness.history()) == 1


# Cancellation


def test_a_cancelled_run_is_stopped() -> None:
    """The worker is told to stop, once per session, until it reports; its report ends the launch."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE)
    harness.cancel(60)
    stop = StopLaunch("w1", "tick", WallMs(START_MS + 60_000), 1, "enough")
    assert harness.stops == [stop]
    harness.advance(10)
    harness.heartbeat("w1", harness.launch(60))
    assert harness.stops == [stop]
    harness.open_session("w1", report_of(harness.launch(60), LaunchState.RUNNING), session=2)
    assert harness.stops == [stop, stop]
    harness.report("w1", report_of(harness.launch(60), LaunchState.CANCELLED), session=2)
    assert attempts(harness) == [(1, "w1", "CANCELLED")]
    assert harness.acks[-1].refusal == ""
    harness.open_session("w1", session=3)
    harness.advance(10)
    assert len(harness.stops) == 2


def test_a_new_leader_stops_what_was_cancelled_before() -> None:
    """The stop is derived from the state, so a later leader sends it too."""
    harness = ordered(start=True)
    harness.control = None
    harness.cancel(60)
    harness.lead()
    assert [stop.reason for stop in harness.stops] == ["enough"]
    assert len(harness.orders) == 1


def test_cancelled_launch_is_never_dispatched_again() -> None:
    """A launch cancelled before its start is not dispatched on a new session or retried after the timeout."""
    harness = ordered(start=False)
    harness.cancel(60)
    harness.open_session("w1", session=2)
    assert len(harness.stops) == 2
    harness.advance(20)
    assert len(harness.orders) == 1
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.CANCELLED), session=2)
    assert attempts(harness) == [(1, "w1", "CANCELLED")]


def test_unanswered_stop_is_resent() -> None:
    """A stop is resent until the worker reports, since it may have failed to record it, as on a full disk."""
    harness = ordered(start=False)
    harness.cancel(60)
    assert len(harness.stops) == 1
    harness.advance(4.9)
    assert len(harness.stops) == 1
    harness.advance(0.2)
    assert len(harness.stops) == 2
    harness.advance(5)
    assert harness.stops == [harness.stops[0]] * 3
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.CANCELLED))
    harness.advance(20)
    assert len(harness.stops) == 3
    assert attempts(harness) == [(1, "w1", "CANCELLED")]


@pytest.mark.parametrize("state", [LaunchState.SUCCEEDED, LaunchState.FAILED])
def test_run_that_ended_before_its_stop_keeps_its_result(state: LaunchState) -> None:
    """A cancelled launch whose run had already ended keeps that result and is not retried."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE)
    harness.cancel(60)
    harness.report("w1", report_of(harness.orders[0].launch, state))
    harness.advance(20)
    assert attempts(harness) == [(1, "w1", state.name)]


@pytest.mark.parametrize("start", [False, True])
def test_a_cancelled_launch_whose_worker_is_lost_is_lost(start: bool) -> None:
    """No further attempt is made, and the record says that it had been told to stop."""
    harness = ordered(start=start)
    harness.cancel(60)
    harness.suspect("w1")
    assert not harness.launch(60).state.has_ended
    harness.expire("w1")
    assert attempts(harness) == [(1, "w1", "LOST")]
    assert harness.launch(60).reason == "w1 is down; cancellation had been requested: enough"
    assert len(harness.orders) == 1


def test_a_retry_that_waits_is_cancelled_at_once() -> None:
    """A launch between two attempts is cancelled at once, and nothing is dispatched afterwards."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.cancel(60)
    harness.advance(20)
    assert attempts(harness) == [(1, "w1", "CANCELLED")]
    assert len(harness.orders) == 1
    assert harness.stops == []


def test_in_flight_assignment_is_refused_after_a_cancellation() -> None:
    """An assignment applied after the cancellation is refused, and nothing is dispatched."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.FAILED))
    harness.hold = True
    harness.advance(1.2)
    assert [held.command.WhichOneof("operation") for held in harness.held] == ["assign_launch"]
    harness.cancel(60)
    harness.release()
    harness.advance(1)
    assert attempts(harness) == [(1, "w1", "CANCELLED")]
    assert (len(harness.orders), len(harness.held)) == (1, 0)


def test_abandoned_attempt_is_stopped() -> None:
    """A worker whose heartbeat lists an abandoned attempt is told to stop it, once per session."""
    harness = ordered(start=False)
    harness.expire("w1")
    harness.add_worker("w1")
    assert attempts(harness) == [(1, "w1", "LOST"), (2, "w2", "COMMITTED")]
    first = harness.orders[0].launch
    harness.heartbeat("w1", first)
    harness.heartbeat("w1", first)
    assert [(stop.node_id, stop.attempt, stop.reason) for stop in harness.stops] == [
        ("w1", 1, "attempt 1 was abandoned")
    ]
    harness.heartbeat("w1", first, session=2)
    assert len(harness.stops) == 2
    harness.heartbeat("w2", harness.launch(60))
    assert len(harness.stops) == 2


def test_abandoned_attempt_is_stopped_but_not_its_successor() -> None:
    """A worker that also got the next attempt is told to stop only the abandoned one."""
    harness = ordered(start=False)
    harness.suspect("w2")
    harness.suspect("w3")
    harness.expire("w1")
    harness.add_worker("w1")
    assert attempts(harness) == [(1, "w1", "LOST"), (2, "w1", "COMMITTED")]
    first, second = (order.launch for order in harness.orders)
    harness.start(harness.orders[1])
    harness.heartbeat("w1", first, second)
    harness.heartbeat("w1", second, first)
    assert [(stop.node_id, stop.attempt) for stop in harness.stops] == [("w1", 1)]
    assert harness.launch(60).state is LaunchState.RUNNING


def test_ended_attempt_gets_no_stop() -> None:
    """No stop is sent for a failed attempt or ended launch whose ack is still in flight."""
    harness = ordered(start=True, retry=RetryPolicy.ON_FAILURE, overlap=OverlapPolicy.ALLOW)
    first = harness.orders[0].launch
    harness.report("w1", report_of(first, LaunchState.FAILED))
    harness.heartbeat("w1", first)
    harness.advance(1.2)
    harness.finish(harness.orders[1])
    harness.heartbeat("w1", first, harness.orders[1].launch)
    assert harness.stops == []
