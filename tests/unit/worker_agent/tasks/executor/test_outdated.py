"""The grace period of the processes that a reload has replaced."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from worker_agent.tasks.executor.processes.outdated import LEAVING_RESIDENTS_MAX, VERSIONS_MAX, OutdatedProcesses

pytestmark = pytest.mark.usefixtures("virtual_time")

LEAVING_S = 10


class Attempt:
    """It ends LEAVING_S after it is asked to leave."""

    def __init__(self, *, is_resident: bool = False) -> None:
        self.is_resident = is_resident
        self.is_listener = False
        self.is_leaving = False
        self.task: asyncio.Future[None] = asyncio.Future()

    def leave(self) -> None:
        self.is_leaving = True
        asyncio.get_running_loop().call_later(LEAVING_S, self.task.set_result, None)


class Process:
    def __init__(self, *attempts: Attempt) -> None:
        self.attempts = dict(enumerate(attempts))
        self.is_retired = False

    def outdate(self) -> None:
        pass

    def retire(self) -> None:
        self.is_retired = True


@pytest.fixture
async def outdated() -> AsyncIterator[Any]:
    processes = OutdatedProcesses()
    yield processes
    await processes.close()


async def test_a_later_reload_does_not_extend_a_grace_period(outdated: Any) -> None:
    first = Attempt()
    second = Attempt()
    outdated.add([Process(first)], 600)
    await asyncio.sleep(599)
    outdated.add([Process(second)], 600)
    assert not first.is_leaving
    await asyncio.sleep(2)
    assert (first.is_leaving, second.is_leaving) == (True, False)


async def test_frequent_reloads_keep_only_a_few_working_versions(outdated: Any) -> None:
    """Versions without attempts push none out."""
    attempts = [Attempt() for _ in range(VERSIONS_MAX + 1)]
    for attempt in attempts:
        outdated.add([Process(attempt)], 600)
        outdated.add([Process()], 600)
    await asyncio.sleep(1)
    assert [attempt.is_leaving for attempt in attempts] == [True] + [False] * VERSIONS_MAX


async def test_residents_leave_a_few_at_a_time_and_get_turns_until_then(outdated: Any) -> None:
    residents = [Attempt(is_resident=True) for _ in range(LEAVING_RESIDENTS_MAX + 1)]
    process = Process(*residents)
    outdated.add([process], 0)
    await asyncio.sleep(1)
    assert (sum(each.is_leaving for each in residents), process.is_retired) == (LEAVING_RESIDENTS_MAX, False)
    await asyncio.sleep(2 * LEAVING_S)
    assert (all(each.task.done() for each in residents), process.is_retired) == (True, True)
