"""Tasks whose claims are stored while the slots are busy, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import TaskOutput, TaskUpdate
from coordinator.common.model.clock import LEASE_MARGIN
from tests.support.drivers.owner import POOL, STEP_S, Attempt, Fleet
from worker_agent.tasks.dispatcher.lookahead import CLAIMS_MIN, INSTANCES_MAX
from worker_agent.tasks.owner.machine import Owner


class Backlog(Fleet):
    """Instances with one slot each, which run quick tasks. `waiting` has the queued ones in order."""

    def __init__(self, *, instances: int = 2, cluster_version: int = 3, run_s: float = 0, **fields: Any) -> None:
        super().__init__()
        self.worker.node.context.cluster_version = lambda: cluster_version
        for number in range(1, instances + 1):
            self.attach(f"w{number}")
        ids = [self.submit(user="ann", **fields) for _ in range(instances + 3 * CLAIMS_MIN)]
        for _ in range(CLAIMS_MIN):
            self.wait(run_s)
            self.finish()
        self.waiting = [each for each in ids if self.states(each) == "waiting"]

    def on(self, instance_id: str) -> Attempt:
        (attempt,) = (each for each in self.assigned if each.instance is self.instances[instance_id])
        return attempt

    def finish_without_commits(self, instance_id: str = "w2") -> list[str]:
        """End an instance's attempt while no write becomes durable, and return the tasks that start."""
        self.worker.is_stalled = True
        before = list(self.assigned)
        self.on(instance_id).finish()
        return [each.task_id for each in self.assigned if each not in before]

    def finish_all(self) -> list[str]:
        finished = []
        while self.assigned:
            finished.append(self.finish())
        return finished

    def outcomes(self, task_id: str) -> list[tuple[int, str]]:
        return [(each.number, each.error) for each in self.task(task_id).attempts]


@pytest.mark.parametrize("instance_id", ["w1", "w2"])
def test_any_freed_slot_gets_the_next_task_without_a_commit(instance_id: str) -> None:
    """The other instance's task may be long, and nothing waits for it."""
    fleet = Backlog()
    for task_id in fleet.waiting[:CLAIMS_MIN]:
        assert fleet.finish_without_commits(instance_id) == [task_id]


def test_no_task_starts_before_its_claim_is_durable() -> None:
    """Once the stored claims are used up, the slot waits for the disk."""
    fleet = Backlog()
    for _ in range(CLAIMS_MIN):
        assert fleet.finish_without_commits()
    assert fleet.finish_without_commits() == []


@pytest.mark.parametrize("options", [{"cluster_version": 2}, {"run_s": 1}, {"instances": INSTANCES_MAX + 1}])
def test_old_clusters_slow_tasks_and_large_pools_claim_nothing_ahead(options: dict[str, Any]) -> None:
    """Their rows name no candidates."""
    fleet = Backlog(**options)
    assert not any(fleet.worker.owner.find(each)[1].candidates for each in fleet.waiting)


def test_an_owner_without_its_leases_starts_nothing() -> None:
    """Its successor may have given the claims up."""
    fleet = Backlog()
    fleet.worker.owner.shard.may_read = lambda: False
    assert fleet.finish_without_commits() == []


def test_an_instance_that_the_claim_does_not_name_waits_for_a_commit() -> None:
    """A new owner would not ask it."""
    fleet = Backlog()
    fleet.worker.is_stalled = True
    fleet.attach("w3")
    assert len(fleet.assigned) == 2
    fleet.worker.is_stalled = False
    fleet.settle()
    assert fleet.on("w3").task_id == fleet.waiting[0]


def test_a_signal_is_durable_before_the_task_gets_it() -> None:
    """The assignment would carry it."""
    fleet = Backlog()
    fleet.worker.is_stalled = True
    fleet.signal(fleet.waiting[0], "go")
    assert fleet.finish_without_commits() == []


def test_an_urgent_task_and_another_user_overtake_the_claimed_tasks() -> None:
    """The order is that of any queue."""
    fleet = Backlog(instances=1)
    other = fleet.submit(user="bob")
    urgent = fleet.submit(user="cy", priority="P0")
    _, first, *rest = fleet.finish_all()
    assert first == urgent
    assert other in rest[:2]
    assert [each for each in rest if each != other] == fleet.waiting


def test_a_claimed_task_is_cancelled_at_once_and_never_runs() -> None:
    """It is waiting, and has no attempt."""
    fleet = Backlog()
    cancelled = fleet.waiting[0]
    fleet.cancel(cancelled)
    assert fleet.states(cancelled) == "cancelled"
    fleet.failover()
    assert cancelled not in fleet.finish_all()
    assert fleet.outcomes(cancelled) == []


def test_a_draining_instance_gets_no_claimed_task() -> None:
    """The other instance runs them all."""
    fleet = Backlog()
    fleet.attach("w2", is_draining=True)
    fleet.on("w2").finish()
    fleet.finish_all()
    assert {fleet.holder(each) for each in fleet.waiting} == {"w1"}


def test_a_failover_leaves_unstarted_tasks_as_they_were() -> None:
    """They run in order, each in its first attempt."""
    fleet = Backlog()
    fleet.failover()
    assert fleet.finish_all()[2:] == fleet.waiting
    assert all(fleet.outcomes(each) == [(1, "")] for each in fleet.waiting)


@pytest.mark.parametrize("instance_id", ["w1", "w2"])
def test_a_new_owner_adopts_a_task_whose_start_was_not_stored(instance_id: str) -> None:
    """The task runs once, whichever candidate has it."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits(instance_id)
    fleet.failover()
    assert fleet.finish_all().count(started) == 1
    assert fleet.states(started) == "succeeded"
    assert fleet.holder(started) == instance_id
    assert fleet.outcomes(started) == [(1, "")]


def test_a_second_failover_in_the_middle_of_a_search_keeps_the_attempt() -> None:
    """Its holder also gets the signal that came meanwhile."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits("w2")
    attempt = fleet.on("w2")
    fleet.kill("w1")
    attempt.instance.is_frozen = True
    fleet.failover()
    fleet.signal(started, "go")  # This stores the row in the middle of the search.
    attempt.instance.is_frozen = False
    fleet.failover()
    assert not attempt.revocation
    assert [each.name for each in attempt.news.signals] == ["go"]
    attempt.finish()
    assert fleet.outcomes(started) == [(1, "")]


def test_a_silent_candidate_that_nobody_suspects_does_not_end_the_attempt_on_another() -> None:
    """The holder's lease would run out before the owner has given up the first candidate."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits("w2")
    attempt = fleet.on("w2")
    fleet.kill("w1")
    fleet.failover()
    fleet.wait(2 * fleet.settings.lease_s)
    assert not attempt.revocation
    attempt.finish()
    assert fleet.outcomes(started) == [(1, "")]


def test_all_silent_candidates_share_one_lease() -> None:
    """The answers of the others between them do not extend it."""
    fleet = Backlog(instances=5)
    claimed = fleet.waiting[:CLAIMS_MIN]
    fleet.worker.is_stalled = True
    for instance_id in ("w1", "w3", "w5"):
        fleet.kill(instance_id)
    fleet.failover()
    fleet.wait(LEASE_MARGIN * fleet.settings.lease_s + 5 * STEP_S)
    assert fleet.states(*claimed).split() == ["waiting"] * CLAIMS_MIN
    assert [each for each in fleet.finish_all() if each in claimed] == claimed


@pytest.mark.parametrize("comes_back", [False, True])
def test_a_task_that_dies_with_its_instance_and_its_owner_does_not_repeat_attempt_1(comes_back: bool) -> None:
    """It counts as a loss, although the other candidate denies having it."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits("w1")
    fleet.kill("w1")
    if comes_back:
        fleet.attach("w1")
    else:
        fleet.refusing.add("w1")
    fleet.failover()
    fleet.wait(1)
    fleet.finish_all()
    task = fleet.task(started)
    assert [each.number for each in task.attempts] == [1, 2]
    assert "instance w1" in task.attempts[0].error
    assert (task.losses, task.failures) == (1, 0)


def test_a_task_with_one_attempt_starts_only_once_its_start_is_durable() -> None:
    """It is never claimed ahead, so there is no doubt whether it was sent."""
    fleet = Backlog(attempts_max=1)
    assert fleet.finish_without_commits() == []


def test_nothing_is_claimed_ahead_once_the_queue_has_emptied() -> None:
    """The next backlog must show that its tasks are quick."""
    fleet = Backlog()
    fleet.finish_all()
    lookahead = fleet.worker.node.dispatcher.pool(POOL).lookahead
    assert (lookahead.size, lookahead.is_due) == (0, False)


def test_an_attempt_that_its_candidate_has_dropped_counts_as_lost() -> None:
    """Its handler has run."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits("w2")
    fleet.clock.advance(2 * fleet.settings.lease_s)
    fleet.instances["w2"].holder.check()
    fleet.failover()
    assert fleet.outcomes(started)[0] == (1, "instance w2 no longer holds it")


def test_output_waits_until_the_start_is_durable() -> None:
    """Otherwise a reader could see the output of two attempts with the same number."""
    fleet = Backlog()
    (started,) = fleet.finish_without_commits("w2")
    owner: Owner = fleet.worker.owner
    reader = owner.follow_task(*owner.find(started), after=TaskOutput(), wake=lambda _: None)
    fleet.on("w2").write(outputs=[{"kind": "output", "value": "1"}], is_lazy=True)
    update = TaskUpdate()
    reader.pull(update)
    assert not update.output
    fleet.worker.is_stalled = False
    fleet.settle()
    reader.pull(update)
    assert [each.value for each in update.output] == ["1"]


def test_only_tasks_that_are_quicker_than_a_commit_ask_for_group_commit() -> None:
    """Group commit delays the other users' writes too."""
    fleet = Backlog()
    fleet.finish()
    fleet.finish_without_commits()
    assert not fleet.worker.node.context.wants_group_commit
    fleet.finish_without_commits()
    assert fleet.worker.node.context.wants_group_commit
