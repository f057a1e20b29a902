"""Submissions of a name that has moved from the pool "old" to "new"."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coordinator.api.v1.catalog_pb2 import Catalog, FormerPools, TaskDefinition
from coordinator.api.v1.task_pb2 import TASK_STATE_WAITING, SubmitOutcome, TaskSubmission
from worker_agent.tasks.dispatcher.rpc.moves import redirect

CATALOG = Catalog(tasks={"t": TaskDefinition(name="t", pool="new")}, former_pools={"t": FormerPools(pools=["old"])})
OLD, NEW = (f"{pool}.0.{24 * 'a'}" for pool in ("old", "new"))


@pytest.mark.parametrize(
    ("arrival", "key", "states", "fence", "expected"),
    [
        (NEW, "k", {OLD: TASK_STATE_WAITING}, 0, OLD),
        (NEW, "k", {OLD: 0}, 1, OLD),
        (NEW, "k", {OLD: 0}, 0, "here"),
        (NEW, "k", {}, 0, "refused"),
        (NEW, "", {}, 0, "here"),
        (OLD, "", {OLD: 0}, 0, NEW),
        (OLD, "", {OLD: TASK_STATE_WAITING}, 0, "here"),
    ],
)
async def test_a_submission_goes_to_its_record_or_journal_or_else_to_the_new_pool(
    arrival: str, key: str, states: dict[str, int], fence: int, expected: str
) -> None:
    """If the old pool cannot tell, it is refused."""
    router: Any = SimpleNamespace(
        catalog=SimpleNamespace(current=CATALOG),
        states=AsyncMock(return_value=states),
        requeue=AsyncMock(side_effect=lambda task: SubmitOutcome(id=task.id)),
    )
    journals: Any = SimpleNamespace(head=AsyncMock(return_value=(None, fence)))
    task = TaskSubmission(id=arrival, name="t", user="ann", idempotency_key=key)
    outcomes = await redirect({0: task}, arrival.rpartition(".")[0], router, journals)
    assert ((outcomes[0].id or "refused") if outcomes else "here") == expected
