"""Worker reports are batched briefly and share log entries with decisions made meanwhile."""

from __future__ import annotations

import pytest

from coordinator.common.model.cron import CronJobSpec, LaunchState, OverlapPolicy
from coordinator.features.cron.scheduler.controller import REPORT_BATCH_S
from tests.support.drivers.cron import CronHarness, every_second, report_of


def batching_harness(*specs: CronJobSpec) -> CronHarness:
    """Return a cluster whose leader has just dispatched the first launch of each job."""
    harness = CronHarness(*specs)
    harness.report_gather_s = REPORT_BATCH_S
    harness.lead()
    harness.advance(1)
    harness.proposed.clear()
    return harness


def proposed(harness: CronHarness) -> list[str | None]:
    """Return the operations proposed since the setup."""
    return [command.WhichOneof("operation") for command in harness.proposed]


def test_reports_are_batched_until_the_window_ends() -> None:
    """Two starts within the batch window are proposed together when it ends."""
    harness = batching_harness(every_second(id="tick"), every_second(id="tock"))
    for order in harness.orders:
        harness.start(order)
        harness.advance(REPORT_BATCH_S / 4)
    assert proposed(harness) == []
    harness.advance(REPORT_BATCH_S / 2 + 0.001)
    assert proposed(harness) == ["start_launch", "start_launch"]


def test_a_run_that_ends_meanwhile_needs_one_command() -> None:
    """A start and its result in one batch become one command that carries the start time."""
    harness = batching_harness(every_second())
    harness.finish(harness.orders[0])
    harness.advance(REPORT_BATCH_S)
    assert proposed(harness) == ["finish_launch"]
    assert harness.launch(1).state is LaunchState.SUCCEEDED
    assert harness.launch(1).started_ms == harness.launch(1).scheduled_at_ms
    assert [ack.refusal for ack in harness.acks] == [""]


def test_pending_reports_are_proposed_with_a_new_launch() -> None:
    """Pending reports are proposed together with a new launch."""
    harness = batching_harness(every_second(overlap=OverlapPolicy.ALLOW))
    harness.advance(1 - REPORT_BATCH_S / 2)
    harness.start(harness.orders[0])
    harness.advance(REPORT_BATCH_S / 2)
    assert proposed(harness) == ["commit_launch", "start_launch"]


@pytest.mark.parametrize("overlap", [OverlapPolicy.SKIP, OverlapPolicy.QUEUE, OverlapPolicy.CANCEL_PREVIOUS])
def test_uncommitted_result_causes_no_overlap_skip(overlap: OverlapPolicy) -> None:
    """A run that ended just before the next time causes no skip: its result is committed at once, then the launch."""
    harness = batching_harness(every_second(overlap=overlap))
    harness.advance(1 - REPORT_BATCH_S / 2)
    harness.finish(harness.orders[0])
    assert proposed(harness) == []
    harness.advance(REPORT_BATCH_S / 2)
    assert proposed(harness) == ["finish_launch", "commit_launch"]
    assert harness.event_log() == [(1, "SUCCEEDED"), (2, "COMMITTED")]


def test_result_that_blocks_a_queued_launch_is_committed_at_once() -> None:
    """A result that a queued launch waits for is committed without the batching delay."""
    harness = batching_harness(every_second(overlap=OverlapPolicy.QUEUE))
    harness.advance(1.2)
    assert harness.event_log() == [(1, "COMMITTED"), (2, "WAITING")]
    harness.finish(harness.orders[0])
    assert harness.event_log() == [(1, "SUCCEEDED"), (2, "COMMITTED")]


def test_a_result_whose_proposal_fails_is_waited_for() -> None:
    """A due time is decided only after the failed result has been committed."""
    harness = batching_harness(every_second(overlap=OverlapPolicy.SKIP))
    harness.hold = True
    harness.advance(1 - REPORT_BATCH_S / 2)
    harness.finish(harness.orders[0])
    harness.advance(REPORT_BATCH_S)
    harness.release(lose=True)
    harness.hold = False
    harness.advance(1.5)
    assert harness.event_log()[:2] == [(1, "SUCCEEDED"), (2, "COMMITTED")]


def test_obsolete_result_stops_blocking_the_due_time() -> None:
    """If the launch is lost before its result is committed, the due time is decided from the state."""
    harness = batching_harness(every_second(overlap=OverlapPolicy.SKIP))
    harness.advance(1 - REPORT_BATCH_S / 2)
    harness.report("w1", report_of(harness.orders[0].launch, LaunchState.SUCCEEDED))
    harness.advance(REPORT_BATCH_S / 2)
    harness.expire("w1")
    harness.advance(1)
    assert (2, "COMMITTED") in harness.event_log()
