"""Which tasks a request for all dead letters, or all expired tasks, selects."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import ResolveDeadLettersRequest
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
