"""How a batch of submissions reaches its owner."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import SubmitTasksRequest, TaskSubmission
from coordinator.common.model.errors import Overloaded, Unreachable
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.rpc.callers import Caller
from worker_agent.tasks.rpc.intake import Intake


async def submit(fleet: Fleet, *tasks: TaskSubmission, left_s: float = 10, deliveries: Any = None) -> list[str]:
    """Return the error code of each submission, or "new" or "duplicate"."""
    driver = Mock(apply=fleet.worker.apply, settle_all=AsyncMock())
    owners = Mock(driver=driver, at=AsyncMock(return_value=fleet.worker.owner))
    router = Mock(catalog=Mock(get=AsyncMock(return_value=fleet.catalog)))
    callers = Mock(identify_each=AsyncMock(return_value=[Caller("certificate", "test")] * len(tasks)))
    quotas: Any = AsyncMock()
    quotas.policy_cache.get.return_value = Mock(is_limited=lambda *_: False)
    intake = Intake(owners, router, callers, quotas, deliveries, fleet.settings)
    outcomes = await intake.submit(SubmitTasksRequest(tasks=tasks), None, None, left_s)
    return [each.error.code or ("duplicate" if each.is_duplicate else "new") for each in outcomes]


async def test_a_chain_ends_at_a_refusal_or_a_duplicate(fleet: Fleet) -> None:
    """An old duplicate in the middle must not let the third submission overtake the first."""
    fleet.submit(idempotency_key="old")
    chain = [TaskSubmission(name="work", nonce=str(index)) for index in range(5)]
    chain[0].delay_s, chain[1].idempotency_key = -1, "old"
    for index in (1, 2, 4):
        chain[index].after_nonce = str(index - 1)
    assert await submit(fleet, *chain) == ["InvalidRequest", "duplicate", "Refused", "new", "new"]


async def test_a_batch_whose_caller_is_about_to_give_up_is_refused_definitely(fleet: Fleet) -> None:
    """Storing it would leave its outcome unknown."""
    with pytest.raises(Overloaded):
        await submit(fleet, TaskSubmission(name="work"), left_s=1e-9)
    assert not fleet.worker.owner.table.entries


@pytest.mark.parametrize(("failing", "redelivered"), [("find_task", "new"), ("record", "duplicate")])
async def test_an_unrecorded_webhook_event_is_not_acknowledged(fleet: Fleet, failing: str, redelivered: str) -> None:
    """The sender delivers it again, and it becomes one task. The rest of the batch is unaffected."""
    deliveries = AsyncMock()
    deliveries.find_task.return_value = ""
    getattr(deliveries, failing).side_effect = [Unreachable("no primary"), ""]
    event = TaskSubmission(name="work", idempotency_key="event", remember_s=60)
    event.credential.is_webhook = True
    assert await submit(fleet, event, TaskSubmission(name="work"), deliveries=deliveries) == ["OutcomeUnknown", "new"]
    assert await submit(fleet, event, deliveries=deliveries) == [redelivered]
    assert len(fleet.worker.owner.table.entries) == 2
