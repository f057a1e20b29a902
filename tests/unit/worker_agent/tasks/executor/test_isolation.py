"""How the tasks of a crashed process are divided, and which processes they get."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from worker_agent.tasks.executor.processes.isolation import IsolatedProcesses, next_crash_group


def test_a_crash_divides_its_tasks_evenly() -> None:
    groups = [next_crash_group(TaskAssignment(), process_id="a", position=each, suspects=300) for each in range(300)]
    assert list(Counter(group.id for group in groups if group).values()) == 4 * [75]


def test_groups_shrink_even_if_a_task_never_runs_alone() -> None:
    """A turn runs in the process of its resident."""
    assignment = TaskAssignment()
    sizes = []
    while group := next_crash_group(assignment, process_id="a", position=0, suspects=500):
        assignment.crash_group.CopyFrom(group)
        sizes.append(group.size)
    assert sizes == [125, 32, 8, 2, 1]


@pytest.mark.usefixtures("virtual_time")
async def test_each_group_shares_one_process_and_only_further_groups_wait() -> None:
    async def start_process() -> Any:
        await asyncio.sleep(1)
        return Mock(attempts={}, retired=asyncio.Event(), is_outdated=False)

    async def run(number: int, group_id: str) -> None:
        process = await isolated.pick_for_group(group_id)
        process.attempts[number] = Mock(user="ann", is_waiting=False)

    isolated = IsolatedProcesses(start_process, working_max=4)
    async with asyncio.timeout(5):
        await asyncio.gather(*(run(number, f"a/{number % 4}") for number in range(300)))
    assert [len(process.attempts) for process in isolated.processes] == 4 * [75]

    fifth = asyncio.create_task(run(300, "b/0"))
    await asyncio.sleep(60)
    assert not fifth.done()
    isolated.processes[0].attempts.clear()
    await fifth
    isolated.processes[1].attempts.clear()
    assert await isolated.pick_for_group("a/0") is isolated.processes[1], "its first process now serves another group"
