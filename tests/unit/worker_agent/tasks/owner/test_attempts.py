"""Who holds an attempt, when it is taken away, and which of its writes are stored."""

from __future__ import annotations

import pytest

from coordinator.api.v1.state_pb2 import Mutation
from tests.support.drivers.owner import Fleet


@pytest.fixture
def task(fleet: Fleet) -> str:
    """Return a task that runs on w1. A lease and its margin take 12.5 s."""
    fleet.attach()
    return fleet.submit(user="ann")


def is_held_after(fleet: Fleet, task: str, seconds: float) -> bool:
    fleet.wait(seconds)
    return fleet.states(task) == "running" and len(fleet.task(task).attempts) == 1


def test_heartbeats_keep_a_long_attempt_through_failovers(fleet: Fleet, task: str) -> None:
    """Ten leases of work beside an idle instance are one attempt."""
    fleet.attach("w2")
    for _ in range(2):
        assert is_held_after(fleet, task, 5 * fleet.settings.lease_s)
        fleet.failover()
    assert fleet.states(fleet.finish()) == "succeeded"


@pytest.mark.parametrize("has_failover", [False, True])
def test_a_disconnected_holder_keeps_its_lease(fleet: Fleet, task: str, has_failover: bool) -> None:
    """The task stays visible, and then runs elsewhere after a backoff."""
    fleet.kill()
    if has_failover:
        fleet.failover()
    fleet.attach("w2")
    assert is_held_after(fleet, task, 12)
    assert "w1 is disconnected" in fleet.reason(task)
    assert not is_held_after(fleet, task, 1)
    fleet.wait(2)
    assert (fleet.holder(task), fleet.assigned[0].assignment.attempt) == ("w2", 2)


def test_a_late_result_of_a_lost_attempt_commits_nothing(fleet: Fleet, task: str) -> None:
    """The frozen holder is told when it returns."""
    (late,), fleet.instances["w1"].is_frozen = fleet.assigned, True
    fleet.attach("w2")
    fleet.wait(15)
    late.instance.is_frozen = False
    late.finish(write={"changes": {"mutations": [Mutation(key="a", put=b"1")]}})
    assert late.revocation
    assert (fleet.states(task), fleet.holder(task), fleet.worker.rows.get("ann", ["a"])) == ("running", "w2", [])


@pytest.mark.parametrize("has_failover", [False, True])
def test_a_refused_connection_redelivers_without_backoff(fleet: Fleet, task: str, has_failover: bool) -> None:
    """The holder's address is in the task's row."""
    fleet.kill()
    fleet.attach("w2")
    if has_failover:
        fleet.failover()
    fleet.refusing.add("w1")
    fleet.wait(0.5)
    assert (fleet.task(task).failures, fleet.holder(task)) == (0, "w2")
    assert "refused a connection" in fleet.task(task).attempts[0].error


def test_a_refusal_means_nothing_while_the_holder_is_attached(fleet: Fleet, task: str) -> None:
    """A firewall may be the cause."""
    fleet.refusing.add("w1")
    assert is_held_after(fleet, task, 20)


def test_a_new_incarnation_redelivers_without_backoff(fleet: Fleet, task: str) -> None:
    """The old one is known to be dead."""
    fleet.kill()
    fleet.attach()
    assert fleet.assigned[0].assignment.attempt == 2


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_suspect_loses_its_attempt_only_if_it_is_silent_here_too(fleet: Fleet, task: str, is_silent: bool) -> None:
    """That takes a third of a lease. It may only have lost its way to the masters."""
    fleet.instances["w1"].is_frozen = is_silent
    fleet.worker.node.on_leader({}, ["w1"])
    assert is_held_after(fleet, task, 3)
    assert is_held_after(fleet, task, 1) != is_silent


def test_nothing_is_kept_about_an_instance_that_is_gone(fleet: Fleet, task: str) -> None:
    """An autoscaled pool uses ever new names."""
    fleet.kill()
    fleet.wait(14)
    assert not fleet.worker.node.dispatcher.instances


def test_an_assignment_that_never_arrived_uses_no_attempt(fleet: Fleet) -> None:
    """The owner dies between the claim's commit and its message."""
    instance = fleet.attach()
    instance.is_frozen = True
    task = fleet.submit(attempts_max=1)
    instance.is_frozen = False
    fleet.failover()
    assert fleet.task(task).losses == 0
    assert fleet.finish() == task


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_write_that_is_sent_again_applies_once(fleet: Fleet, task: str, is_stored: bool) -> None:
    """The owner dies before the write is durable, or before the instance has its ack."""
    (attempt,), fleet.worker.is_stalled = fleet.assigned, True
    attempt.write(steps=[b"first"])
    assert attempt.held.unacked
    if is_stored:
        fleet.worker.is_stalled = False
        fleet.worker.commit()
    fleet.failover()
    attempt.write(steps=[b"second"])
    attempt.finish("RELEASED")
    assert fleet.assigned[0].assignment.journal == [b"first", b"second"]


@pytest.mark.parametrize("lost", [1, 2])
def test_a_write_after_a_gap_waits_for_the_missing_ones(fleet: Fleet, task: str, lost: int) -> None:
    """A write can reach a new owner on a stream whose earlier writes went to the former one."""
    (attempt,) = fleet.assigned
    steps = [b"first", b"second", b"third"]
    attempt.instance.is_frozen = True
    for step in steps:
        attempt.write(steps=[step])
    for _ in range(lost):
        attempt.instance.streams[fleet.worker].messages.popleft()
    attempt.instance.is_frozen = False
    fleet.settle()
    assert len(attempt.held.unacked) == len(steps)

    fleet.failover()
    attempt.finish("RELEASED")
    assert fleet.assigned[0].assignment.journal == steps


def test_a_step_needs_a_recent_answer_and_a_lease_ends_without_one(fleet: Fleet, task: str) -> None:
    """An owner that cannot show that it is current confirms nothing."""
    (attempt,), holder = fleet.assigned, fleet.instances["w1"].holder
    fleet.wait(5)
    assert holder.is_confirmed(attempt.held)
    fleet.worker.is_stalled = True
    fleet.wait(3)
    assert (holder.is_confirmed(attempt.held), attempt.revocation) == (False, "")
    fleet.wait(7)
    assert "the lease expired" in attempt.revocation


def test_three_runs_with_exponential_backoff_and_then_a_dead_letter(fleet: Fleet, task: str) -> None:
    """Every attempt keeps its error."""
    for delay_s in (1, 2):
        fleet.finish("FAILED", error=f"error {delay_s}")
        fleet.wait(delay_s * 0.99)
        assert not fleet.assigned
        fleet.wait(delay_s * 0.27)
    fleet.finish("CRASHED", error="segfault")
    assert fleet.states(task) == "failed"
    assert [attempt.error for attempt in fleet.task(task).attempts] == ["error 1", "error 2", "segfault"]


def test_cancellation_and_deadlines(fleet: Fleet, task: str) -> None:
    """A waiting task ends at once, and a running one when its instance reports."""
    waiting, hurried = fleet.submit(), fleet.submit(deadline_s=4)
    fleet.cancel(waiting)
    fleet.cancel(task)
    assert (fleet.states(waiting, task), fleet.assigned[0].news.is_cancelled) == ("cancelled running", True)
    fleet.wait(1)
    fleet.finish("CANCELLED")
    assert fleet.assigned[0].assignment.timeout_s == 3
    fleet.wait(3)
    fleet.finish("TIMED_OUT")
    assert fleet.states(task, hurried) == "cancelled expired"


def test_a_cancelled_task_commits_nothing(fleet: Fleet, task: str) -> None:
    """Its handler has returned before it heard of the cancellation."""
    fleet.cancel(task)
    fleet.finish(write={"changes": {"mutations": [Mutation(key="a", put=b"1")]}})
    assert (fleet.states(task), fleet.worker.rows.get("ann", ["a"])) == ("cancelled", [])


def test_a_state_conflict_repeats_the_task_without_using_an_attempt(fleet: Fleet, task: str) -> None:
    """The key is not at the version that the handler has read."""
    fleet.finish(write={"changes": {"mutations": [Mutation(key="a", put=b"1", expected_version=7)]}})
    assert (fleet.task(task).failures, fleet.assigned[0].assignment.attempt) == (0, 2)
