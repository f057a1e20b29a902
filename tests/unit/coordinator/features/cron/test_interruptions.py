"""What the leader does with runs whose worker stops or fails, and which jobs it then calls failing."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model.cron import LaunchState, OverlapPolicy, RetryPolicy
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.status import failing_jobs
from tests.support.drivers.cron import OUTLASTED_S, CronHarness, report_of
from tests.unit.coordinator.features.cron.test_retries import attempts, minutely, ordered

NEVER = RetryPolicy.NEVER


def begin_to_stop(harness: CronHarness, name: str) -> None:
    harness.accept(set_node_stopping=command_pb2.SetNodeStopping(node_id=name))


def edit(harness: CronHarness, **fields: Any) -> None:
    spec = replace(JOBS.of(harness.state)["tick"].spec, **fields)
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec)))


def pause(harness: CronHarness) -> None:
    harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))


# A planned stop


def test_a_stopping_worker_keeps_its_run_and_gets_no_other() -> None:
    """The next launch goes to the standby."""
    harness = ordered(start=True, overlap=OverlapPolicy.ALLOW)
    begin_to_stop(harness, "w1")
    harness.advance(60)
    assert attempts(harness, 60) == [(1, "w1", "RUNNING")]
    assert attempts(harness, 120) == [(1, "w2", "COMMITTED")]


def test_a_time_that_is_due_while_the_only_worker_stops_is_caught_up() -> None:
    """That is an outage and not a lack of slots, so the start deadline does not lose it."""
    harness = CronHarness(minutely(start_deadline_s=5.0), workers=("w1",))
    harness.lead()
    begin_to_stop(harness, "w1")
    harness.heartbeat("w1", slots_free=0)
    harness.advance(100)
    harness.shut_down("w1")
    harness.open_session("w1", session=2)
    harness.add_worker("w1", incarnation="2")
    harness.advance(1)
    assert attempts(harness) == [(1, "w1", "COMMITTED")]


@pytest.mark.parametrize(
    ("fields", "is_continued"),
    [
        ({}, True),
        ({"retry": NEVER}, False),
        ({"attempts_max": 1}, False),
        ({"retry": NEVER, "command": (), "task": "report"}, True),
    ],
)
def test_a_run_that_a_shutdown_stops_is_recorded_with_its_output(fields: dict[str, Any], is_continued: bool) -> None:
    """The retry policy applies as for a lost worker. A task goes on, so its launch always does."""
    harness = CronHarness(replace(minutely(), **fields))
    harness.lead()
    harness.advance(60)
    report = report_of(harness.launch(60), LaunchState.LOST)
    report.reason, report.output = "stopped by a shutdown of w1", b"half done"
    harness.report("w1", report)
    harness.shut_down("w1")
    assert harness.acks[-1].refusal == ""
    assert (harness.launch(60).reason, harness.launch(60).output) == (report.reason, report.output)
    harness.advance(2)
    assert attempts(harness) == [(1, "w1", "LOST")] + [(2, "w2", "COMMITTED")] * is_continued


def test_a_launch_outlasts_any_number_of_workers_while_its_task_goes_on() -> None:
    """Neither `retry: never` nor the start deadline ends it, or the job's next task would overlap this one."""
    harness = CronHarness(replace(minutely(retry=NEVER), command=(), task="report"), workers=("w1",))
    harness.lead()
    harness.advance(60)
    harness.start(harness.orders[0])
    harness.shut_down("w1")
    harness.advance(100)
    harness.open_session("w1", session=2)
    harness.add_worker("w1", incarnation="2")
    harness.advance(1)
    assert attempts(harness) == [(1, "w1", "LOST"), (2, "w1", "COMMITTED")]
    assert {order.launch.key for order in harness.orders} == {harness.launch(60).key}


# An attempt that no retry can follow


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("overlap", [OverlapPolicy.SKIP, OverlapPolicy.QUEUE, OverlapPolicy.CANCEL_PREVIOUS])
def test_nothing_overlaps_a_run_that_may_outlast_its_lease(overlap: OverlapPolicy, has_started: bool) -> None:
    """It counts as running until its timeout, and the status says so. Then the job goes on."""
    harness = ordered(start=has_started, retry=NEVER, overlap=overlap)
    assert harness.orders[0].launch.timeout_without_lease_s == 300
    harness.expire("w1")
    harness.advance(OUTLASTED_S - 1)
    assert len(harness.orders) == 1
    assert harness.control is not None
    assert "w1 is down, and may still be running cron jobs: tick" in str(harness.control.problems()[0])
    harness.advance(61)
    assert harness.launch(60).state is LaunchState.LOST
    assert harness.orders[1].node_id == "w2"
    assert harness.control.problems() == ()


def test_an_edit_does_not_shorten_the_wait_for_a_run() -> None:
    """The worker obeys what it was dispatched with, so a new leader must too."""
    harness = ordered(start=True, retry=NEVER)
    edit(harness, retry=RetryPolicy.ON_LOST, timeout_s=1.0)
    harness.expire("w1")
    harness.lead()
    harness.advance(OUTLASTED_S - 1)
    assert attempts(harness) == [(1, "w1", "RUNNING")]


def test_a_step_of_the_clock_does_not_shorten_the_wait_for_a_run() -> None:
    """The wait is measured on the monotonic clock."""
    harness = ordered(start=True, retry=NEVER)
    harness.expire("w1")
    harness.clock.step_wall(3_600)
    harness.advance(5)
    assert attempts(harness) == [(1, "w1", "RUNNING")]


@pytest.mark.parametrize("has_started", [False, True])
def test_the_wait_ends_when_the_worker_returns_without_the_run(has_started: bool) -> None:
    """The attempt is not dispatched again, because the worker may have an empty disk."""
    harness = ordered(start=has_started, retry=NEVER)
    harness.expire("w1")
    harness.advance(30)
    dispatched = len(harness.orders)
    harness.add_worker("w1", incarnation="2")
    harness.open_session("w1", session=2)
    assert attempts(harness) == [(1, "w1", "LOST")]
    assert len(harness.orders) == dispatched


def test_the_wait_ends_when_the_worker_is_removed() -> None:
    """The operator knows that the machine is gone."""
    harness = ordered(start=True, retry=NEVER)
    harness.expire("w1")
    harness.assign("tick", "w2", "w3")
    harness.accept(remove_node=command_pb2.RemoveNode(node_id="w1"))
    assert (harness.launch(60).state, harness.launch(60).reason) == (LaunchState.LOST, "w1 is removed")


def test_every_run_needs_the_lease_in_a_log_of_cluster_version_1() -> None:
    """The run is lost with its worker's lease, as it was when the log was written."""
    harness = CronHarness(minutely(retry=NEVER), cluster_version=1)
    harness.lead()
    harness.advance(60)
    assert harness.orders[0].launch.timeout_without_lease_s == 0
    harness.expire("w1")
    assert attempts(harness) == [(1, "w1", "LOST")]


# Failing jobs


@pytest.mark.parametrize("result", [LaunchState.FAILED, LaunchState.TIMED_OUT, LaunchState.LOST])
def test_a_job_is_failing_until_a_later_run_succeeds(result: LaunchState) -> None:
    """Neither the times that are skipped during the next run nor its cancellation hide the failure."""
    harness = ordered(start=False, retry=NEVER)
    harness.finish(harness.orders[0], result)
    harness.advance(60)
    harness.start(harness.orders[1])
    harness.advance(60)
    assert harness.event_log()[1:] == [(120, "RUNNING"), (180, "SKIPPED")]
    assert failing_jobs(harness.state) == ["tick"]
    harness.finish(harness.orders[1], LaunchState.CANCELLED)
    assert failing_jobs(harness.state) == ["tick"]
    harness.advance(60)
    harness.finish(harness.orders[2])
    assert failing_jobs(harness.state) == []


def test_an_attempt_that_is_retried_is_no_problem() -> None:
    """Only a launch that has ended counts."""
    harness = ordered(start=False, retry=RetryPolicy.ON_FAILURE)
    harness.finish(harness.orders[0], LaunchState.FAILED)
    assert failing_jobs(harness.state) == []


def test_a_paused_job_is_no_problem() -> None:
    """The operator already knows."""
    harness = ordered(start=False)
    harness.finish(harness.orders[0], LaunchState.FAILED)
    pause(harness)
    assert failing_jobs(harness.state) == []
