"""Launches that are committed and dispatched before they are due."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model.cron import LaunchState, OverlapPolicy, RetryPolicy
from coordinator.features.cron.actions import StopLaunch
from coordinator.features.cron.codec import job_spec_to_proto
from tests.support.drivers.cron import START_MS, CronHarness, every_second, report_of

AHEAD_S = 0.5


def leading(*, workers: tuple[str, ...] = ("w1", "w2", "w3"), **fields: object) -> CronHarness:
    """Return a leader of an every-second job, half a second before the first time."""
    harness = CronHarness(every_second(**fields), workers=workers)
    harness.lead(commit_ahead_s=AHEAD_S)
    harness.advance(0.499)
    assert harness.history() == []
    return harness


def test_dispatch_includes_the_time_until_the_launch_is_due() -> None:
    """A launch is committed `commit_ahead_s` early, and every leader dispatches it with the remaining time."""
    harness = leading()
    harness.advance(0.001)
    [order] = harness.orders
    assert (order.launch, order.start_in_ms) == (harness.launch(1), 500)
    assert (order.launch.committed_ms, order.launch.due_ms) == (START_MS + 500, START_MS + 1_000)
    harness.advance(0.2)
    harness.lead(commit_ahead_s=AHEAD_S)
    assert harness.orders[1].start_in_ms == 300
    harness.advance(1.0)
    harness.lead(commit_ahead_s=AHEAD_S)
    assert [order.start_in_ms for order in harness.orders] == [500, 300, 0]


def test_launches_due_within_100_ms_are_decided_together() -> None:
    """Jittered jobs due within the same 100 ms are decided together, and each is dispatched with its own start time."""
    harness = CronHarness(*(every_second(id=f"job-{n}", jitter_s=1.0) for n in range(40)))
    harness.lead(commit_ahead_s=AHEAD_S)
    harness.advance(1.0)
    decided = {order.launch.committed_ms % 1_000 for order in harness.orders}
    assert len(harness.orders) > 20
    assert decided <= set(range(0, 1_000, 100))
    for order in harness.orders:
        assert order.launch.committed_ms + order.start_in_ms == order.launch.due_ms
        assert 500 <= order.start_in_ms < 600 or order.launch.committed_ms == START_MS


def test_backward_clock_step_delays_no_dispatch() -> None:
    """After the clock steps back an hour, a dispatch waits at most `commit_ahead_s` plus 100 ms."""
    harness = leading()
    harness.advance(0.1)
    harness.clock.step_wall(-3_600_000)
    harness.open_session("w1")
    assert [order.start_in_ms for order in harness.orders] == [500, 600]


def test_while_the_previous_launch_runs_nothing_is_decided_ahead() -> None:
    """If the run ends in time, the next launch is committed at once; otherwise it is skipped when due."""
    harness = leading()
    harness.advance(0.001)
    harness.start(harness.orders[0])
    harness.advance(1.2)
    assert harness.event_log() == [(1, "RUNNING")]
    harness.finish(harness.orders[0])
    assert harness.event_log() == [(1, "SUCCEEDED"), (2, "COMMITTED")]
    assert harness.orders[1].start_in_ms == 300
    harness.start(harness.orders[1])
    harness.advance(1.25)
    assert harness.event_log()[2:] == []
    harness.advance(0.05)
    assert harness.event_log()[2:] == [(3, "SKIPPED")]


def _suspect(harness: CronHarness) -> None:
    harness.suspect("w1")


def _fill(harness: CronHarness) -> None:
    harness.heartbeat("w1", slots_free=0)


@pytest.mark.parametrize("hinder", [_suspect, _fill])
def test_without_a_free_worker_nothing_is_decided_ahead(hinder: Callable[[CronHarness], None]) -> None:
    """A worker may become free in time, so none is chosen before the launch is due."""
    harness = leading(workers=("w1",))
    hinder(harness)
    harness.advance(0.4)
    assert harness.history() == []


@pytest.mark.parametrize("once", [{"retry": RetryPolicy.NEVER}, {"attempts_max": 1}])
def test_job_without_retries_is_not_committed_ahead(once: dict[str, Any]) -> None:
    """A launch dispatched early would be lost with its worker before it had started."""
    harness = leading(**once)
    harness.advance(0.5)
    assert harness.history() == []
    harness.advance(0.001)
    assert [order.start_in_ms for order in harness.orders] == [0]


def test_the_most_urgent_job_gets_the_last_slot_though_it_is_committed_later() -> None:
    """A slot is reserved for a job without retries while other jobs due at the same time are committed ahead."""
    urgent = every_second(id="urgent", priority_class=0, retry=RetryPolicy.NEVER)
    harness = CronHarness(every_second(), urgent, workers=("w1",))
    harness.lead(commit_ahead_s=AHEAD_S)
    harness.heartbeat("w1", slots_free=1)
    harness.advance(1.0)
    assert [order.launch.job_id for order in harness.orders] == ["urgent"]
    assert harness.launch(1).state is LaunchState.WAITING


def _pause(harness: CronHarness, *, everything: bool) -> str:
    """Pause the job, or all jobs. Return the reason that its launches are given."""
    if everything:
        settings = types_pb2.Settings(replicas=2, cron_paused=True)
        harness.accept(change_settings=command_pb2.ChangeSettings(settings=settings))
        return "all jobs were paused"
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
    return "the job was paused"


@pytest.mark.parametrize("everything", [False, True])
def test_pause_withdraws_launches_that_are_not_yet_due(everything: bool) -> None:
    """Only the worker knows what has started, so each launch is recalled, and none is stopped."""
    harness = leading(overlap=OverlapPolicy.ALLOW)
    harness.advance(1.1)
    assert harness.event_log() == [(1, "COMMITTED"), (2, "COMMITTED")]
    reason = _pause(harness, everything=everything)
    assert [(stop.reason, stop.only_if_pending) for stop in harness.stops] == [(reason, True)] * 2
    harness.report("w1", report_of(harness.launch(2), LaunchState.CANCELLED, has_started=False))
    assert harness.event_log() == [(1, "COMMITTED"), (2, "CANCELLED")]


@pytest.mark.parametrize(
    "withdraw",
    [
        lambda harness: _pause(harness, everything=False),
        lambda harness: _pause(harness, everything=True),
        lambda harness: _edit(harness, schedule="0 0 * * *"),
    ],
)
def test_a_run_that_starts_while_it_is_withdrawn_keeps_its_result(withdraw: Callable[[CronHarness], object]) -> None:
    """The change is committed just before the due time, and reaches the worker just after it."""
    harness = leading()
    harness.advance(0.5)
    withdraw(harness)
    harness.advance(0.01)
    harness.finish(harness.orders[0])
    assert all(stop.only_if_pending for stop in harness.stops)
    assert (harness.launch(1).state, harness.launch(1).cancel_reason) == (LaunchState.SUCCEEDED, "")


@pytest.mark.parametrize("standbys", [("w2",), ()])
@pytest.mark.parametrize("is_paused_first", [False, True])
def test_a_launch_that_never_started_is_not_retried_after_a_pause(
    standbys: tuple[str, ...], is_paused_first: bool
) -> None:
    """Its worker may have started it unseen, so it ends as lost and not as cancelled."""
    harness = leading(workers=("w1", *standbys))
    harness.advance(0.6)
    if not is_paused_first:
        harness.expire("w1")
    _pause(harness, everything=False)
    dispatched = len(harness.orders)
    if is_paused_first:
        harness.expire("w1")
    elif standbys:
        harness.report("w2", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=False))
    harness.advance(30)
    assert len(harness.orders) == dispatched
    launch = harness.launch(1)
    assert (launch.state, launch.reason) == (LaunchState.LOST, "w1 is down; the job was paused")


def test_a_pause_replays_as_before_in_a_log_of_cluster_version_1() -> None:
    """That version marks a launch that is not yet due, and every master must reach the same state."""
    harness = CronHarness(every_second(), cluster_version=1)
    harness.lead(commit_ahead_s=AHEAD_S)
    harness.advance(0.6)
    reason = _pause(harness, everything=False)
    assert harness.launch(1).cancel_reason == reason


def test_a_deleted_job_does_not_start_any_more() -> None:
    """The worker is told to drop the deleted job's launch that has not started."""
    harness = leading()
    harness.advance(0.001)
    key = harness.launch(1).key
    harness.accept(delete_job=command_pb2.DeleteJob(job_id="tick"))
    assert harness.stops == [StopLaunch("w1", *key, 1, "the job was deleted", only_if_pending=True)]


def test_recreated_job_keeps_its_first_scheduled_time() -> None:
    """The worker was told to drop a launch with the same token, so the new job's launch gets another attempt."""
    harness = leading()
    harness.advance(0.1)
    dropped = harness.launch(1)
    harness.accept(delete_job=command_pb2.DeleteJob(job_id="tick"))
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(every_second())))
    harness.assign("tick", "w1", "w2")
    assert harness.launch(1).key == dropped.key
    harness.report("w1", report_of(dropped, LaunchState.CANCELLED, has_started=False))
    assert [(order.node_id, order.launch.attempt) for order in harness.orders] == [("w1", 1), ("w2", 2)]


def _recall_of(harness: CronHarness, reason: str) -> StopLaunch:
    return StopLaunch("w1", *harness.launch(1).key, 1, reason, only_if_pending=True)


def _edit(harness: CronHarness, **fields: Any) -> None:
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(every_second(**fields))))


@pytest.mark.parametrize("schedule", ["* * * * * *", "1-59 * * * * *"])
def test_an_edit_recalls_an_early_launch_and_loses_no_time(schedule: str) -> None:
    """If the time is still in the schedule, the new command runs then, and no attempt is counted for the old one."""
    harness = leading()
    harness.advance(0.101)
    _edit(harness, schedule=schedule, command=("new",))
    assert harness.stops == [_recall_of(harness, "the job was changed")]
    harness.report("w1", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=False))
    [_, order] = harness.orders
    assert (order.spec.command, order.start_in_ms, order.launch.attempts_counted) == (("new",), 400, 1)


def test_a_launch_that_started_before_its_recall_runs_once() -> None:
    """The worker ignores the recall, and its result stands."""
    harness = leading()
    harness.advance(0.5)
    _edit(harness, command=("new",))
    harness.finish(harness.orders[0])
    assert (harness.launch(1).state, len(harness.orders)) == (LaunchState.SUCCEEDED, 1)


def test_an_edit_recalls_a_due_launch_only_if_it_is_still_held() -> None:
    """It may be running."""
    harness = leading()
    harness.advance(0.6)
    _edit(harness, schedule="0 0 1 1 *")
    assert (harness.stops, harness.launch(1).cancel_reason) == ([_recall_of(harness, "the job was changed")], "")


def test_a_deletion_withdraws_a_due_launch_that_is_still_held() -> None:
    """In a burst, it waits for its turn on the worker."""
    harness = leading()
    harness.advance(0.6)
    recall = _recall_of(harness, "the job was deleted")
    harness.accept(delete_job=command_pb2.DeleteJob(job_id="tick"))
    assert harness.stops == [recall]


@pytest.mark.parametrize("everything", [False, True])
def test_a_pause_cancels_a_due_launch_that_is_still_held(everything: bool) -> None:
    """It is not sent to another worker."""
    harness = leading()
    harness.advance(0.6)
    reason = _pause(harness, everything=everything)
    assert harness.stops == [_recall_of(harness, reason)]
    harness.report("w1", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=False))
    harness.advance(1.0)
    assert (harness.event_log(), len(harness.orders)) == ([(1, "CANCELLED")], 1)


@pytest.mark.parametrize("everything", [False, True])
@pytest.mark.parametrize("occasion", ["silence", "new session", "new leader"])
def test_a_paused_launch_is_recalled_again_instead_of_dispatched_again(occasion: str, everything: bool) -> None:
    """The worker may have missed the recall, or the dispatch too."""
    harness = leading()
    harness.advance(0.6)
    reason = _pause(harness, everything=everything)
    harness.stops.clear()
    if occasion == "silence":
        harness.advance(5.1)
    elif occasion == "new session":
        harness.open_session("w1", session=2)
    else:
        harness.lead(commit_ahead_s=AHEAD_S)
    assert (harness.stops, len(harness.orders)) == ([_recall_of(harness, reason)], 1)


def test_a_time_that_has_left_the_schedule_is_cancelled() -> None:
    """Neither definition runs then, and the new schedule continues after it."""
    harness = leading()
    harness.advance(0.2)
    _edit(harness, schedule="*/2 * * * * *")
    harness.report("w1", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=False))
    assert harness.launch(1).cancel_reason == "the schedule was changed"
    harness.advance(1.0)
    assert harness.event_log() == [(1, "CANCELLED"), (2, "COMMITTED")]


def test_a_run_that_was_cancelled_after_its_start_is_not_repeated() -> None:
    """The leader has not heard of the start. Somebody has cancelled the task that the run submitted."""
    harness = leading()
    harness.advance(1)
    harness.report("w1", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=True))
    assert harness.launch(1).state is LaunchState.CANCELLED
    assert all(order.launch.attempt == 1 for order in harness.orders)


def test_an_early_launch_follows_its_job_to_a_new_owner() -> None:
    """A change of the standbys alone recalls nothing."""
    harness = leading()
    harness.advance(0.101)
    harness.assign("tick", "w1", "w3")
    assert harness.stops == []
    harness.assign("tick", "w2", "w1")
    assert harness.stops == [_recall_of(harness, "the job has moved")]
    harness.report("w1", report_of(harness.launch(1), LaunchState.CANCELLED, has_started=False))
    assert [(order.node_id, order.start_in_ms) for order in harness.orders] == [("w1", 500), ("w2", 400)]


def test_attempt_lost_in_an_agent_restart_is_retried_at_once() -> None:
    """A restarted agent reports the run as lost, so the retry does not wait for `dispatch_timeout_s`."""
    harness = leading()
    harness.advance(0.1)
    harness.report("w1", report_of(harness.launch(1), LaunchState.LOST, has_started=False))
    launch = harness.launch(1)
    assert (launch.state, launch.attempt, launch.worker) == (LaunchState.COMMITTED, 2, "w2")
    assert "w1 lost the run" in launch.earlier_attempts[0].reason


def _drain(harness: CronHarness, name: str) -> None:
    harness.accept(drain_node=command_pb2.DrainNode(node_id=name))


def test_a_worker_that_drains_gets_no_launch_while_another_one_serves() -> None:
    """A draining worker is avoided even before its job is reassigned, unless no other worker serves."""
    harness = leading(workers=("w1", "w2"))
    _drain(harness, "w1")
    harness.advance(0.501)
    [order] = harness.orders
    assert order.node_id == "w2"
    harness.finish(order)
    harness.suspect("w2")
    harness.advance(1)
    assert [order.node_id for order in harness.orders] == ["w2", "w1"]


@pytest.mark.parametrize("stops", [False, True])
def test_a_drain_loses_nothing_that_is_committed_ahead(stops: bool) -> None:
    """The worker runs a launch dispatched before the drain, or declines it on stopping so that another gets it."""
    harness = leading()
    harness.advance(0.1)
    _drain(harness, "w1")
    harness.assign("tick", "w2", "w3")
    [order] = harness.orders
    assert order.node_id == "w1"
    if stops:
        harness.decline(order)
        order = harness.orders[1]
        assert (order.node_id, order.start_in_ms) == ("w2", 401)
    harness.advance(0.45)
    harness.finish(order)
    assert harness.launch(1).state is LaunchState.SUCCEEDED
    harness.advance(0.5)
    assert harness.orders[-1].node_id == "w2"
    assert harness.orders[-1].launch.scheduled_at_ms == START_MS + 2_000
