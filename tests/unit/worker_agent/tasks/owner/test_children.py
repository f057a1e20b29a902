"""Children, of the same user and of a user with another owner."""

from __future__ import annotations

import pytest

from coordinator.common.model.errors import InvalidArguments
from tests.support.drivers.owner import DAY_S, Attempt, Fleet
from worker_agent.tasks.owner.attempts import awaits, commits
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.operations.propagation import PAGE_RELATIVES


@pytest.fixture
def fleet() -> Fleet:
    """Return two workers, and a running parent on the first. Nothing runs the children, which are `second`."""
    fleet = Fleet(workers=2)
    fleet.catalog.tasks["work"].cross_user = True
    fleet.attach(names=("work",))
    fleet.submit(user=fleet.user_of(fleet.worker))
    return fleet


@pytest.fixture
def parent(fleet: Fleet) -> Attempt:
    return fleet.assigned[0]


@pytest.fixture(params=[0, 1], ids=["same user", "other owner"])
def user(fleet: Fleet, request: pytest.FixtureRequest) -> str:
    return fleet.user_of(fleet.workers[request.param])


def test_a_cancellation_continues_after_a_failover(fleet: Fleet, parent: Attempt, user: str) -> None:
    """The parent is waiting for a retry. A detached child is left alone."""
    children = [parent.child("second", user=user, is_detached=each) for each in (False, True)]
    parent.finish("FAILED", retry_after_s=600)
    fleet.worker.holds_jobs = True
    fleet.cancel(parent.task_id)
    fleet.failover()
    assert fleet.states(parent.task_id, *children) == "cancelled cancelled waiting"


def test_a_cancellation_follows_a_child_that_is_still_on_its_way(fleet: Fleet, parent: Attempt, user: str) -> None:
    """Outbox messages to one destination keep their order."""
    fleet.worker.holds_jobs = True
    parent.write(changes={"children": [{"submission": {"name": "second", "user": user, "delay_s": 60}}]})
    fleet.cancel(parent.task_id)
    fleet.failover()
    fleet.attach("w2")
    fleet.wait(61)
    assert fleet.assigned == [parent]


def test_a_cancellation_passes_through_a_child_that_has_ended(fleet: Fleet, parent: Attempt, user: str) -> None:
    """It reaches the grandchild."""
    fleet.attach("w2", names=("second",))
    parent.child("second", user=user)
    grandchild = fleet.assigned[1].child("chat")
    fleet.assigned[1].finish()
    fleet.cancel(parent.task_id)
    assert fleet.states(grandchild) == "cancelled"


@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_childs_end_reaches_its_parent(fleet: Fleet, parent: Attempt, user: str, is_suspended: bool) -> None:
    """The owners are replaced during the wait."""
    child = parent.child("second", user=user)
    assert not parent.ask(result_of=child).tasks
    if is_suspended:
        parent.suspend(children=[child])
    fleet.failover()
    fleet.attach("w2", names=("second",))
    fleet.assigned[-1].finish(result="7")
    reply = fleet.assigned[0].ask(result_of=child) if is_suspended else parent.replies[2]
    assert reply.tasks[0].result == "7"


def test_a_parent_that_nobody_wakes_asks_again(fleet: Fleet, parent: Attempt) -> None:
    """The child's shard was restored from a backup that does not have it."""
    parent.suspend(children=[parent.child("second", user=fleet.user_of(fleet.workers[1]))])
    fleet.workers[1].rows.users_of.clear()
    fleet.failover()
    assert not fleet.assigned
    fleet.wait(3)
    assert fleet.finish() == parent.task_id


def test_a_refused_child_is_an_error_for_its_parent(fleet: Fleet, parent: Attempt, user: str) -> None:
    """A child that is asked for again is the same one."""
    assert len({parent.child("second", user=user, idempotency_key="k") for _ in range(2)}) == 1
    fleet.refusal = InvalidArguments("no")
    with pytest.raises(InvalidArguments):
        parent.child("second", user=user)


def test_the_delay_of_a_child_counts_from_the_commit(fleet: Fleet, parent: Attempt, user: str) -> None:
    """Its outbox message is held up for most of it."""
    fleet.worker.holds_jobs = True
    parent.finish(write={"changes": {"children": [{"submission": {"name": "work", "user": user, "delay_s": 500}}]}})
    fleet.wait(400)
    fleet.failover()
    fleet.wait(99)
    assert not fleet.assigned
    fleet.wait(1)
    assert fleet.assigned[0].assignment.user == user


def test_a_redriven_parent_redrives_its_failed_child(fleet: Fleet, parent: Attempt, user: str) -> None:
    """It would otherwise fail again at once."""
    fleet.attach("w2", names=("second",))
    child = parent.child("second", user=user)
    for _ in range(2):
        fleet.assigned[-1].finish("REJECTED")
    fleet.wait(1)
    fleet.on_task(Owner.redrive, parent.task_id)
    assert not fleet.assigned[0].ask(result_of=child).tasks
    assert fleet.states(child) == "running"


@pytest.mark.parametrize("outcome", ["SUSPENDED", "REJECTED"])
def test_a_child_is_kept_while_its_caller_can_run(fleet: Fleet, parent: Attempt, user: str, outcome: str) -> None:
    """A dead letter can. So can a caller whose owner does not answer."""
    child = parent.child("second", user=user)
    fleet.cancel(child)
    parent.finish(outcome, wait={"until_unix_ms": fleet.clock.wall_ms() + 3000 * DAY_S})
    fleet.sweep(2 * DAY_S)
    assert fleet.states(child) == "cancelled"
    fleet.cancel(parent.task_id)
    fleet.sweep(6 * DAY_S)
    fleet.sweep(DAY_S)
    assert fleet.states(parent.task_id, child) == "gone gone"


def test_a_finished_parent_is_kept_while_its_child_runs(fleet: Fleet, parent: Attempt, user: str) -> None:
    """Nothing of either remains afterwards."""
    child = parent.child("second", user=user, delay_s=30 * DAY_S)
    parent.finish()
    fleet.sweep(2 * DAY_S)
    assert fleet.states(parent.task_id) == "succeeded"
    fleet.cancel(child)
    fleet.sweep(DAY_S)
    assert not any(worker.rows.users("", 1) for worker in fleet.workers)


def delayed_children(user: str, count: int) -> list[dict[str, object]]:
    submissions = [{"name": "second", "user": user, "delay_s": 60, "idempotency_key": str(n)} for n in range(count)]
    return [{"submission": each} for each in submissions]


def test_a_commits_many_children_are_checked_over_several_ticks(
    fleet: Fleet, parent: Attempt, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are stored together in a tick of their own, and the next commit has only its own children."""
    monkeypatch.setattr(commits, "CHECKED_CHILDREN_MAX", 2)
    events = []
    node, children = fleet.worker.node, fleet.worker.owner.children
    end_tick, submit, check = node.end_tick, children.submit, commits.Permissions.complete_child
    monkeypatch.setattr(node, "end_tick", lambda: (events.append(" "), end_tick())[1])
    monkeypatch.setattr(children, "submit", lambda *each: (events.append("s"), submit(*each))[1])
    monkeypatch.setattr(commits.Permissions, "complete_child", lambda *each: (events.append("c"), check(*each))[1])
    requests = delayed_children(parent.assignment.user, 6)
    parent.write(changes={"children": requests[:5]})
    parent.finish(write={"changes": {"children": requests[5:]}})
    assert "".join(events).split() == ["cc", "cc", "c", "sssss", "cs"]
    assert fleet.states(parent.task_id) == "succeeded"


def test_a_commits_last_child_can_refuse_all(fleet: Fleet, parent: Attempt, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that have passed their check in an earlier tick are not submitted."""
    monkeypatch.setattr(commits, "CHECKED_CHILDREN_MAX", 2)
    requests = delayed_children(parent.assignment.user, 5)
    requests[-1]["submission"]["timeout_s"] = -1
    parent.finish(write={"changes": {"children": requests}})
    fleet.wait(61)
    assert "timeout_s is -1" in fleet.task(parent.task_id).error
    assert not fleet.worker.owner.table.entries


def await_children(parent: Attempt, count: int, **fields: str) -> list[str]:
    children = [parent.child("second", **fields) for _ in range(count)]
    for child in children:
        parent.ask(result_of=child)
    return children


@pytest.mark.parametrize("is_nested", [False, True])
def test_polls_of_many_children_are_rare_but_recover_a_lost_notice(
    fleet: Fleet, parent: Attempt, monkeypatch: pytest.MonkeyPatch, is_nested: bool
) -> None:
    """A grandparent's polls read them too, so they count towards its limit."""
    monkeypatch.setattr(awaits, "POLLED_PER_S", 2)
    if is_nested:
        fleet.attach("w2", names=("chat",))
        parent.ask(result_of=parent.child("chat"))
        parent = fleet.assigned[1]
    children = await_children(parent, 60)
    read_ids = []
    statuses = fleet.statuses
    monkeypatch.setattr(fleet, "statuses", lambda ids: (read_ids.extend(ids), statuses(ids))[1])
    fleet.wait(25)
    assert read_ids.count(children[0]) == (2 if is_nested else 1)

    with monkeypatch.context() as patch:
        patch.setattr(fleet.worker.owner.inbox, "wake", lambda *_: None)
        fleet.cancel(children[-1])
    last_request = max(parent.held.requests)
    assert last_request not in parent.replies
    fleet.wait(10)
    assert parent.replies[last_request].tasks[0].id == children[-1]


def test_the_pause_between_polls_ends_with_the_children_that_caused_it(
    fleet: Fleet, parent: Attempt, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Polling 20 children earns a pause of 200 s, but the lost notice of a later child is made up for at once."""
    monkeypatch.setattr(awaits, "POLLED_PER_S", 0.1)
    children = await_children(parent, 20)
    fleet.wait(1)
    for child in children:
        fleet.cancel(child)

    (late_child,) = await_children(parent, 1)
    with monkeypatch.context() as patch:
        patch.setattr(fleet.worker.owner.inbox, "wake", lambda *_: None)
        fleet.cancel(late_child)
    last_request = max(parent.held.requests)
    assert last_request not in parent.replies
    fleet.wait(1)
    assert parent.replies[last_request].tasks[0].id == late_child


def test_a_withdrawn_wait_leaves_another_for_the_same_child(fleet: Fleet, parent: Attempt) -> None:
    """Withdrawing a request twice, or one that has been answered, changes nothing."""
    (child,) = await_children(parent, 1)
    parent.ask(result_of=child)
    attempt = fleet.worker.owner.table.attempt_of(parent.task_id)
    for number in (2, 2, 1):
        fleet.worker.owner.awaits.withdraw(attempt, number)
    fleet.cancel(child)
    assert sorted(parent.replies) == [1, 3]
    assert (attempt.awaited, attempt.awaited_by_number) == ({}, {})


def test_a_running_parent_shows_the_children_that_its_report_leaves_out(fleet: Fleet, parent: Attempt) -> None:
    """Its owner knows them from the open requests."""
    children = await_children(parent, 3)
    parent.report(wait={"children": children[:1], "until_unix_ms": fleet.clock.wall_ms() + 1000})
    assert fleet.task(parent.task_id).wait.children == sorted(children)
    assert fleet.reason(parent.task_id).endswith("and 2 more")


def test_a_cancellation_reaches_many_children_a_page_at_a_time(fleet: Fleet, parent: Attempt) -> None:
    """The first page shares the parent's write, and a timer continues with the others."""
    children = [parent.child("second") for _ in range(PAGE_RELATIVES + 1)]
    owner = fleet.worker.owner
    owner.cancel(*owner.find(parent.task_id))
    owner.wakeups.fire(until_s=0)
    assert fleet.states(*children).count("cancelled") == PAGE_RELATIVES
    fleet.settle()
    assert fleet.states(*children).count("cancelled") == PAGE_RELATIVES + 1
