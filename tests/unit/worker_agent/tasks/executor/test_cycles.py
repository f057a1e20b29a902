"""Which wait of a cycle fails, and that a cycle is confirmed first."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import Task, TaskWaits
from coordinator.common.model.errors import WaitCycle
from worker_agent.tasks.executor import cycles


def running(task_id: str, *awaited: str, attempt: int = 1) -> TaskWaits:
    return TaskWaits(id=task_id, attempt=attempt, waits_for=awaited)


def in_line(task_id: str, head: str) -> TaskWaits:
    return TaskWaits(id=task_id, waits_for=[head], is_in_line=True)


@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        ([running("a", "b", "c"), running("b", "d"), running("c", "d")], []),
        ([running("a", "a")], ["a"]),
        ([running("a", "b"), running("b", "c"), running("c", "b")], ["bc"]),
        ([running("a", "b"), running("b", "c"), in_line("c", "a")], ["bca"]),
        ([running("a", "b"), running("b", "c"), TaskWaits(id="c", waits_for=["d"]), in_line("d", "a")], ["bcda"]),
        ([running("a", "x"), in_line("x", "b"), running("b", "y"), in_line("y", "a")], ["axby"]),
    ],
)
def test_one_wait_of_each_cycle_fails(tasks: list[TaskWaits], expected: list[str]) -> None:
    """It is one for a task that cannot start, if there is one. A wait that only leads to a cycle does not fail."""
    graph = {task.id: task for task in tasks}
    found = (cycles.find_cycle(graph, task.id, awaited) for task in tasks for awaited in task.waits_for)
    assert ["".join(each.id for each in cycle) for cycle in found if cycle] == expected


@pytest.mark.parametrize("later", [running("b", "a"), running("b", "c"), running("b", "a", attempt=2)])
async def test_a_cycle_counts_only_if_it_is_read_twice(later: TaskWaits, monkeypatch: pytest.MonkeyPatch) -> None:
    """Edges that were read at different times may never have existed together."""
    monkeypatch.setattr(cycles, "TICK_S", 0.001)
    monkeypatch.setattr(cycles, "CONFIRM_S", 0)
    first, confirmed = running("b", "a"), asyncio.Event()
    readings = [{"b": first}, {"a": running("a", "b")}, {"a": running("a", "b"), "b": later}]

    class Router:
        async def waits(self, _: Iterable[str]) -> dict[str, TaskWaits]:
            if len(readings) == 1:
                confirmed.set()
            return readings.pop(0) if readings else {}

        async def wait(self, _: str) -> Task:
            await confirmed.wait()
            await asyncio.sleep(0.01)
            return Task()

    router: Any = Router()
    waits = cycles.Waits(lambda: None)
    (outcome,) = await asyncio.gather(waits.wait(router, "a", 1, "b"), return_exceptions=True)
    await asyncio.gather(*waits.background)
    assert isinstance(outcome, WaitCycle if later == first else Task)
