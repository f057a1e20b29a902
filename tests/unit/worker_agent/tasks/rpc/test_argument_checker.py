"""Which submissions an owner refuses or defers, and how a router continues with the deferred ones."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.task_pb2 import SubmitOutcome, SubmitTasksRequest, SubmitTasksResponse, TaskSubmission
from coordinator.common.model import errors
from coordinator.common.rpc.errors import error_of_detail
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.rpc.arguments import checker
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker

SCHEMA = {"properties": {"n": {"type": "integer"}, "tags": {"uniqueItems": True}}, "additionalProperties": False}
CATALOG = Catalog(tasks={"job": TaskDefinition(name="job", pool="default", arguments_schema=json.dumps(SCHEMA))})
COSTLY = json.dumps({"tags": list(range(2**64, 2**64 + 1_000))})


@pytest.fixture(autouse=True)
def _ignore_slow_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checker, "USER_S_MAX", 1e9)


def job(user: str, arguments: str = "") -> TaskSubmission:
    return TaskSubmission(name="job", user=user, arguments=arguments)


async def screen(submissions: Sequence[TaskSubmission]) -> list[SubmitOutcome | None]:
    return await ArgumentChecker(Mock()).screen(submissions, CATALOG, may_defer=True)


@pytest.mark.parametrize(
    ("arguments", "kind", "message"),
    [
        ('{"n": "x"}', errors.InvalidArguments, "n: .*integer"),
        ('{"m": 1}', errors.InvalidArguments, "'m'"),
        ('{"n": NaN}', errors.InvalidArguments, "NaN"),
        ('{"n": ', errors.InvalidArguments, "Expecting value"),
        ('{"\\ud800": "\\ud800"}', errors.InvalidArguments, "invalid arguments"),
        ("[]", errors.InvalidArguments, "JSON object"),
        pytest.param(" " * 1_100_000, errors.PayloadTooLarge, "1100000 bytes", id="large"),
    ],
    ids=range(7),
)
async def test_ordinary_mistakes_are_refused_at_once(arguments: str, kind: type[Exception], message: str) -> None:
    """No process is needed, and the user's next task passes."""
    refused, passed = await screen([job("ann", arguments), job("ann")])
    assert refused is not None
    assert passed is None
    with pytest.raises(kind, match=message):
        raise error_of_detail(refused.error)


@pytest.mark.parametrize("costly", [COSTLY, "[" * 100_000], ids=["unique", "deep"])
async def test_costly_arguments_defer_only_their_user(costly: str) -> None:
    """The user's later tasks are deferred too. Tasks without a user have no order."""
    outcomes = await screen([job("eve"), job("eve", costly), job("ann"), job("eve"), job("", costly), job("")])
    assert [bool(each and each.is_deferred) for each in outcomes] == [False, True, False, True, True, False]


async def test_other_users_pass_a_deferred_submission() -> None:
    """While one user's check lasts, others are answered, and that user's own tasks keep their order."""
    accepted: list[str] = []
    checked = asyncio.Event()

    async def submit_tasks(request: SubmitTasksRequest, **_: object) -> SubmitTasksResponse:
        outcomes = await screen(request.tasks) if request.may_defer else [None] * len(request.tasks)
        if not request.may_defer:
            await checked.wait()
        pairs = list(zip(request.tasks, outcomes, strict=True))
        accepted.extend(task.idempotency_key for task, outcome in pairs if outcome is None)
        return SubmitTasksResponse(outcomes=[outcome or SubmitOutcome(id=task.id) for task, outcome in pairs])

    link = SimpleNamespace(address="w1", is_bypassed=False, tasks=SimpleNamespace(SubmitTasks=submit_tasks))
    calls: Any = SimpleNamespace(call_primary=lambda _, attempt, timeout_s, request: attempt(link, timeout_s))
    calls.map = SimpleNamespace(table=lambda _: asyncio.sleep(0, ()))
    masters: Any = SimpleNamespace(timeout_s=10, digests=None)
    router = TaskRouter(masters, calls)

    def submit(key: str, arguments: str = "") -> asyncio.Task[SubmitOutcome]:
        submission = TaskSubmission(name="job", user=key[:3], arguments=arguments, idempotency_key=key)
        return asyncio.create_task(router.submit(submission))

    slow = [submit("eve1", COSTLY), submit("eve2")]
    await submit("ann1")
    slow.append(submit("eve3"))
    await submit("ann2")
    checked.set()
    await asyncio.gather(*slow)
    await submit("eve4")
    assert accepted == ["ann1", "ann2", "eve1", "eve2", "eve3", "eve4"]
