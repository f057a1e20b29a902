"""How a batch of submissions reaches its owner."""

import asyncio
from itertools import pairwise
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import KeptKey, SubmitTasksRequest, TaskSubmission
from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent
from coordinator.common.model.errors import OutcomeUnknown, Overloaded, Unreachable
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.runtime import loop_budget
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.rpc.callers import Caller
from worker_agent.tasks.rpc.intake import Intake

OPERATOR = Caller("certificate", "test")


async def submit(
    fleet: Fleet, *tasks: TaskSubmission, left_s: float = 10, deliveries: Any = None, caller: Caller = OPERATOR
) -> list[str]:
    """Return the error code of each submission, or "new" or "duplicate"."""
    driver = Mock(apply=fleet.worker.apply, settle_all=AsyncMock())
    owners = Mock(driver=driver, at=AsyncMock(return_value=fleet.worker.owner))
    router = Mock(catalog=Mock(get=AsyncMock(return_value=fleet.catalog)))
    callers = Mock(identify_each=AsyncMock(return_value=[caller] * len(tasks)))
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


def long_chain(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> list[TaskSubmission]:
    """Return a batch in which each task follows the one before, and takes a millisecond to store."""
    entries = fleet.worker.owner.table.entries
    monkeypatch.setattr(loop_budget, "time", Mock(monotonic=lambda: len(entries) / 1000))
    nonces = [str(index) for index in range(200)]
    return [TaskSubmission(name="work", nonce=each, after_nonce=last) for last, each in pairwise(["", *nonces])]


async def test_a_large_batch_lets_other_work_run(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is stored over many iterations of the event loop, and a chain holds across them."""
    submitting = asyncio.create_task(submit(fleet, *long_chain(fleet, monkeypatch)))
    counts = [0]
    while not submitting.done():
        await asyncio.sleep(0)
        counts.append(len(fleet.worker.owner.table.entries))
    assert submitting.result() == ["new"] * 200
    assert max(after - before for before, after in pairwise(counts)) <= 50


async def test_a_batch_that_loses_its_owner_midway_is_in_doubt(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """NotPrimary would tell the caller that none of it was stored."""
    submitting = asyncio.create_task(submit(fleet, *long_chain(fleet, monkeypatch)))
    owner = fleet.worker.owner
    while not owner.table.entries and not submitting.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    fleet.worker.node.close(owner)
    with pytest.raises(OutcomeUnknown, match="may have been stored"):
        await submitting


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


def refund(arguments: str, key: str = "k", **fields: Any) -> TaskSubmission:
    return TaskSubmission(name="work", user="ann", arguments=arguments, idempotency_key=key, **fields)


@pytest.mark.parametrize("caller", [OPERATOR, Caller("token", "token/ann", Scope(user="ann"))])
async def test_a_callers_key_belongs_to_its_arguments(fleet: Fleet, caller: Caller) -> None:
    """That holds within one batch and after a failover. Options are not compared, and a caller's digest is ignored."""
    batch = [refund('{"order":7}'), refund('{"order":8}'), refund('{ "order": 7 }', attempts_max=1)]
    assert await submit(fleet, *batch, caller=caller) == ["new", "IdempotencyKeyReused", "duplicate"]
    fleet.failover()
    batch = [refund('{"order":8}'), refund('{"order":7}', kept_key=KeptKey(arguments_digest=b"other"))]
    assert await submit(fleet, *batch, caller=caller) == ["IdempotencyKeyReused", "duplicate"]
    (task_id,) = fleet.worker.owner.table.entries
    assert fleet.task(task_id).arguments == '{"order":7}'


@pytest.mark.parametrize(
    ("fields", "keeps_key"),
    [
        ({"key": f"{SYSTEM_PREFIX}sources/inbox/1"}, True),
        ({"key": f"{SYSTEM_PREFIX}cron/job/1"}, True),
        ({"credential": {"is_webhook": True}}, True),
        ({"has_proxy_key": True}, False),
    ],
)
async def test_other_keys_are_not_compared(fleet: Fleet, fields: dict[str, Any], keeps_key: bool) -> None:
    """Only a proxy's need not last, because its repeats follow within seconds."""
    batch = [refund('{"delivery":1}', **fields), refund('{"delivery":2}', **fields)]
    assert await submit(fleet, *batch, caller=Caller("shard worker", "worker/w1")) == ["new", "duplicate"]
    (task_id,) = fleet.worker.owner.table.entries
    assert fleet.worker.owner.find(task_id)[1].keeps_key == keeps_key


async def test_a_key_from_before_the_upgrade_matches_any_arguments(fleet: Fleet) -> None:
    context = fleet.worker.owner.context
    context.cluster_version = lambda: 0
    assert await submit(fleet, refund('{"order":7}')) == ["new"]
    context.cluster_version = lambda: 3
    assert await submit(fleet, refund('{"order":7}'), refund('{"order":8}')) == ["duplicate", "duplicate"]


async def test_a_messages_id_belongs_to_its_text_and_files(fleet: Fleet) -> None:
    """The arguments of a task that takes the history do not have them."""

    def post(text: str, url: str) -> TaskSubmission:
        message = ThreadEvent(id="k", text=text, attachments=[Attachment(url=url, media_type="image/png")])
        return refund('{"messages":[]}', thread="trip", message=message)

    cat, dog = "https://example.com/cat.png", "https://example.com/dog.png"
    outcomes = await submit(fleet, post("hi", cat), post("hi", cat), post("bye", cat), post("hi", dog))
    assert outcomes == ["new", "duplicate", "IdempotencyKeyReused", "IdempotencyKeyReused"]
