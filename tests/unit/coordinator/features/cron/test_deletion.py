"""A deleted job's runs are followed to their end, and an attempt that never started does not end its launch."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model.cron import LaunchState, OverlapPolicy, RetryPolicy
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.cron.codec import apply_command
from coordinator.features.cron.machine.tables import DELETED_JOBS, JOBS, LAUNCHES
from tests.support.drivers.cron import OUTLASTED_S, CronHarness
from tests.unit.coordinator.features.cron.test_retries import attempts, minutely, ordered


def delete(harness):
    harness.accept(delete_job=command_pb2.DeleteJob(job_id="tick"))


def create(harness, **fields):
    harness.apply(apply_command(minutely(**fields), "api"))
    harness.assign("tick", "w2", "w3")


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_job_that_is_created_again_does_not_overlap_its_old_run(has_new_leader):
    """The old run counts for `overlap: skip`, also on another worker, until it ends."""
    harness = ordered(start=True)
    delete(harness)
    if has_new_leader:
        harness.lead()
    create(harness)
    harness.advance(60)
    assert harness.launch(120).state is LaunchState.SKIPPED

    harness.finish(harness.orders[0])
    harness.advance(60)
    assert attempts(harness, 180) == [(1, "w2", "COMMITTED")]


@pytest.mark.parametrize("end", ["success", "failure", "loss"])
@pytest.mark.parametrize("retry", RetryPolicy)
def test_nothing_of_a_deleted_job_is_left_or_repeated_once_its_run_ends(end, retry):
    """Meanwhile it is no job, keeps no secret, and survives a snapshot."""
    harness = ordered(start=True, retry=retry, environment=(("KEY", "secret"),))
    delete(harness)
    assert not JOBS.of(harness.state)
    assert DELETED_JOBS.of(harness.state)["tick"].spec.environment == ()
    assert decode_snapshot(encode_snapshot(harness.state)).tables == harness.state.tables

    if end == "loss":
        harness.expire("w1")
    else:
        harness.finish(harness.orders[0], LaunchState.SUCCEEDED if end == "success" else LaunchState.FAILED)
    harness.advance(OUTLASTED_S)
    assert not DELETED_JOBS.of(harness.state)
    assert not LAUNCHES.of(harness.state)
    assert len(harness.orders) == 1
    assert end == "loss" or harness.acks[-1].state != LaunchState.RUNNING.value


def test_a_deleted_job_starts_nothing_more():
    """Its waiting launch is dropped, and its dispatched one is recalled and gets no other worker."""
    harness = ordered(start=False, overlap=OverlapPolicy.QUEUE)
    harness.advance(60)
    sent = len(harness.orders)
    delete(harness)
    assert [(stop.node_id, stop.only_if_pending) for stop in harness.stops] == [("w1", True)]
    harness.decline(harness.orders[0])
    harness.advance(120)
    assert len(harness.orders) == sent
    assert not DELETED_JOBS.of(harness.state)


def test_cluster_version_2_forgets_the_run_at_once():
    """Its masters have no table for deleted jobs."""
    harness = CronHarness(minutely(), cluster_version=2)
    harness.lead()
    harness.advance(60)
    delete(harness)
    assert not LAUNCHES.of(harness.state)
    assert not DELETED_JOBS.of(harness.state)


def test_a_launch_that_its_worker_never_received_moves_without_a_retry():
    """With `retry: never` it goes to the standby once its worker is down."""
    harness = CronHarness(minutely(retry=RetryPolicy.NEVER))
    harness.lead()
    harness.close_session("w1")
    harness.advance(60)
    harness.suspect("w1")
    assert attempts(harness) == [(1, "w1", "COMMITTED")]
    harness.expire("w1")
    assert attempts(harness) == [(2, "w2", "COMMITTED")]


def test_such_a_move_is_refused_once_the_worker_is_back():
    """A late proposal must not move a launch that another leader has dispatched since."""
    harness = ordered(start=False, retry=RetryPolicy.NEVER)
    job_id, at_ms = harness.launch(60).key
    late = command_pb2.DeclineLaunch(
        job_id=job_id, scheduled_at_unix_ms=at_ms, attempt=1, next_worker="w2", is_undelivered=True
    )
    assert harness.apply(command_pb2.Command(decline_launch=late)).HasField("refusal")
