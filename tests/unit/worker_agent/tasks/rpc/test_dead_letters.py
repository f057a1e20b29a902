"""Which tasks a request for all dead letters, or all expired tasks, selects."""

import asyncio
from itertools import pairwise
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import ResolveDeadLettersRequest
from coordinator.common.runtime import loop_budget
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.tasks.rpc.dead_letters import Resolution


@pytest.mark.parametrize(
    ("options", "states"),
    [
        ({}, "waiting waiting expired"),
        ({"expired": True}, "failed waiting waiting"),
        ({"drop": True}, "gone gone expired"),
    ],
)
async def test_a_task_that_expired_in_its_queue_is_among_both(
    fleet: Fleet, options: dict[str, Any], states: str
) -> None:
    fleet.attach()
    failed = fleet.submit(user="ann")
    fleet.finish("REJECTED")
    fleet.kill()
    never_ran = fleet.submit(user="ann")
    late = fleet.submit(user="ann", deadline_s=60)
    fleet.wait(DAY_S / 2)

    async def ask(_tenant: object, event: Any, is_change: bool) -> Any:
        return fleet.worker.apply(event)

    driver = Mock(ask=ask, in_groups=lambda tenants, _: [list(tenants)])
    owners = Mock(driver=driver, confirmed=AsyncMock(return_value=[fleet.worker.owner]))
    resolution = Resolution(owners, ResolveDeadLettersRequest(all=True, **options))
    await resolution.resolve_all()
    assert (resolution.finish().count, fleet.states(failed, never_ran, late)) == (2, states)


async def test_dropping_many_lets_other_work_run(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Few go in one iteration of the event loop, however many users have them. Each takes a millisecond here."""
    fleet.attach()
    for number in range(300):
        fleet.submit(user=f"user{number % 5}")
        fleet.finish("REJECTED")

    async def ask(_tenant: object, event: Any, is_change: bool) -> Any:
        return fleet.worker.apply(event)

    driver = Mock(ask=ask, in_groups=lambda tenants, _: [list(tenants)])
    owners = Mock(driver=driver, confirmed=AsyncMock(return_value=[fleet.worker.owner]))
    resolution = Resolution(owners, ResolveDeadLettersRequest(all=True, drop=True))
    monkeypatch.setattr(loop_budget, "time", Mock(monotonic=lambda: resolution.finish().count / 1000))
    dropping = asyncio.create_task(resolution.resolve_all())
    counts = [0]
    while not dropping.done():
        await asyncio.sleep(0)
        counts.append(resolution.finish().count)
    await dropping
    assert counts[-1] == 300
    assert max(after - before for before, after in pairwise(counts)) <= 50
