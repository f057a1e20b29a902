"""Which wait of a cycle fails, and that a cycle is confirmed first."""

from __future__ import annotations

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskStatus
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.owner import cycles, jobs


def running(task_id: str, *awaited: str, attempt: int = 1) -> TaskStatus:
    return TaskStatus(id=task_id, attempt=attempt, waits_for=awaited)


def in_line(task_id: str, head: str) -> TaskStatus:
    return TaskStatus(id=task_id, waits_for=[head], is_in_line=True)


@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        ([running("a", "b", "c"), running("b", "d"), running("c", "d")], []),
        ([running("a", "a")], ["a"]),
        ([running("a", "b"), running("b", "c"), running("c", "b")], ["bc"]),
        ([running("a", "b"), running("b", "c"), in_line("c", "a")], ["bca"]),
        ([running("a", "b"), running("b", "c"), TaskStatus(id="c", waits_for=["d"]), in_line("d", "a")], ["bcda"]),
        ([running("a", "x"), in_line("x", "b"), running("b", "y"), in_line("y", "a")], ["axby"]),
    ],
)
def test_one_wait_of_each_cycle_fails(tasks: list[TaskStatus], expected: list[str]) -> None:
    """It is one for a task that cannot start, if there is one. A wait that only leads to a cycle does not fail."""
    graph = {task.id: task for task in tasks}
    found = (cycles.find_cycle(graph, task.id, awaited) for task in tasks for awaited in task.waits_for)
    victims = {"".join(each.id for each in cycles.from_victim(cycle)) for cycle in found if cycle}
    assert sorted(victims) == expected


@pytest.mark.parametrize("later", [running("b", "a"), running("b", "c"), running("b", "a", attempt=2)])
def test_a_cycle_counts_only_if_it_is_read_twice(later: TaskStatus) -> None:
    """Edges that were read at different times may never have existed together."""
    cycle = [running("a", "b"), running("b", "a")]
    assert cycles.is_confirmed(cycle, {"a": cycle[0], "b": later}) == (later == cycle[1])


@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_wait_for_a_task_in_its_own_line_fails(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_suspended: bool
) -> None:
    """The child is withdrawn, because it could build the same cycle later."""
    monkeypatch.setattr(jobs, "CONFIRM_S", 0)
    fleet.attach()
    fleet.submit("chat", user="ann")
    child = fleet.assigned[0].child("chat")
    if is_suspended:
        fleet.assigned[0].suspend(children=[child])
        fleet.wait(3)
    fleet.assigned[0].ask(result_of=child)
    fleet.wait(1)
    assert ([*fleet.assigned[0].replies.values()][-1].error.code, fleet.states(child)) == ("WaitCycle", "cancelled")


def test_only_a_task_that_waits_for_the_waiter_can_close_a_cycle() -> None:
    """So no cycle is searched for behind a parent's other children."""
    tasks = [running("a", "b", "c"), running("b", "d"), in_line("c", "e"), running("e", "a"), running("f", "e")]
    waiters = cycles.waiters_of({task.id: task for task in tasks})
    assert cycles.blocked_by(waiters, "a") == {"a", "c", "e", "f"}


async def test_statuses_are_read_in_pages() -> None:
    """The owners would otherwise answer for thousands of children in one iteration of their loops."""
    children = [f"child {number}" for number in range(2 * cycles.PAGE_TASKS)]
    sizes = []

    async def read(task_ids):
        sizes.append(len(task_ids))
        return {each: running(each, *children) if each == "parent" else running(each) for each in task_ids}

    assert (await cycles.explore(read, ["parent"])).keys() == {"parent", *children}
    assert sizes == [1, cycles.PAGE_TASKS, cycles.PAGE_TASKS]
