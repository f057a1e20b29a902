"""The dispatcher with its embedded store: durability, fencing, retention, queries and pipelines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest
from worker_agent.tasks.dispatcher.driver import CHECKED_LINEAGE
from worker_agent.tasks.journal.layout import HEAD

from coordinator.api.v1 import state_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptRef, ExecutorFrame
from coordinator.api.v1.task_pb2 import JournalEntry, ListTasksRequest, TaskOutput, WakeCondition
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import InvalidRequest, OutcomeUnknown, TaskNotFound
from coordinator.features.tasks.model import partition_key
from tests.support.drivers.dispatcher import CATALOG, PARTITION, LocalPool, submission
from worker_agent.state import bulk, writes
from worker_agent.state.embedded import EmbeddedStore
from worker_agent.tasks.owner.lifecycle import CANCELLED, FAILED, RUNNING, SUCCEEDED, WAITING
from worker_agent.tasks.rpc import queries


@pytest.fixture
async def pool() -> AsyncIterator[LocalPool]:
    async with LocalPool() as pool:
        yield pool


async def listed(pool: LocalPool, **filters: Any) -> list[str]:
    response = await queries.list_tasks(await pool.dispatcher(), ListTasksRequest(**filters))
    assert "secret" not in str(response)
    return [task.id for task in response.tasks]


async def test_a_period_finds_tasks_behind_any_number_of_newer_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """It goes by the time of submission, also for a task that finished after the period or is still waiting."""
    monkeypatch.setattr("coordinator.features.tasks.model.LIST_TASKS_MAX", 3)
    clock = ManualClock()
    async with LocalPool(clock=clock) as pool:
        executor, ids, start_ms = pool.executor(), [], clock.wall_ms()
        for number in range(8):
            ids.append((await pool.submit(submission(delay_s=999 * (number == 2)))).id)
            clock.advance(0.5)
            if number != 2:
                executor.finish(await executor.take())
                await pool.wait(ids[-1])
            clock.advance(0.5)
        assert await listed(pool, limit=3, since_unix_ms=start_ms + 1, until_unix_ms=start_ms + 3_000) == ids[3:0:-1]
        assert await listed(pool, limit=3, since_unix_ms=start_ms + 6_001) == ids[7:]


async def test_an_idempotency_key_lives_exactly_as_long_as_its_task() -> None:
    """It returns the kept result after an outage, and runs again once the record is gone."""
    clock = ManualClock()
    async with LocalPool(clock=clock) as pool:
        executor, request = pool.executor(), submission(idempotency_key="k")
        await pool.submit(request)
        executor.finish(await executor.take(), result="1")
        await pool.wait(request.id)
        dead = await pool.submit(submission())
        executor.finish(await executor.take(), "REJECTED")
        await pool.wait(dead.id)
        await pool.restart()
        assert (await pool.submit(request)).is_duplicate
        assert (await pool.wait(request.id)).result == "1"
        clock.advance(pool.config.tasks.dead_letter_ttl_s)
        while dict(await pool.store().scan("", "", 2)).keys() - {CHECKED_LINEAGE}:
            await (await pool.dispatcher()).submit([], CATALOG)
        with pytest.raises(TaskNotFound):
            await pool.wait(request.id)
        assert not (await pool.submit(request)).is_duplicate
        assert (await executor.take()).task_id == request.id


async def test_waiting_tasks_are_checked_against_their_journals_only_after_a_rewind(
    pool: LocalPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ordinary failover reads no journal. In a rewound shard, a task whose journal has gone further wakes."""
    monkeypatch.setattr("worker_agent.tasks.dispatcher.driver.REWIND_CHECK_S", 0)
    executor, task = pool.executor(), await pool.submit(submission())
    await pool.writer(assignment := await executor.take()).append([JournalEntry(kind="wake")])
    executor.finish(assignment, "SUSPENDED", wait=WakeCondition(signals=["go"], until_unix_ms=10**13))
    while (await pool.get(task.id)).state != WAITING:  # noqa: ASYNC110
        await asyncio.sleep(0)
    monkeypatch.setattr(pool.journals, "head", head := AsyncMock(wraps=pool.journals.head))
    await pool.restart()
    await (await pool.dispatcher())._wake_rewound()
    head.assert_not_called()
    pool.shard.lineage = "recovered"
    await pool.restart()
    assert (await executor.take()).task_id == task.id


async def test_a_deposed_dispatcher_cannot_write(pool: LocalPool) -> None:
    """The fence stops it even though the shard accepts writes."""
    old, request = await pool.dispatcher(), submission()
    await pool.dispatcher(take_over=True)
    with pytest.raises(OutcomeUnknown):
        await old.submit([request], CATALOG)
    with pytest.raises(TaskNotFound):
        await pool.get(request.id)


async def test_dead_letters_are_listed_replayed_and_dropped(pool: LocalPool) -> None:
    """They survive a restart, and lists contain no payloads."""
    executor = pool.executor()
    first, second = [(await pool.submit(submission(user=user, attempts_max=1))).id for user in ("ann", "bob")]
    for _ in range(2):
        executor.finish(await executor.take(), "FAILED", error="secret")
    await pool.wait(second)
    await pool.restart()
    assert await listed(pool, states=[FAILED]) == [second, first]
    assert await listed(pool, user="ann") == [first]
    dispatcher = await pool.dispatcher()
    assert await dispatcher.resolve_dead([first, first], drop=False) == 1
    assert await dispatcher.resolve_dead([first, second], drop=True) == 1
    executor.finish(await executor.take(), result='"secret"')
    assert [attempt.number for attempt in (await pool.wait(first)).attempts] == [1, 2]
    await pool.restart()
    assert await listed(pool) == await listed(pool, states=[SUCCEEDED]) == [first]


def hold_next_commit(pool: LocalPool) -> asyncio.Event:
    """Keep the next commit from becoming durable, and return an event that is set once it has started."""
    pool.shard.is_held = True
    pool.shard.has_submitted.clear()
    return pool.shard.has_submitted


@pytest.mark.parametrize("outcome", ["SUCCEEDED", "FAILED"])
async def test_a_task_stays_listed_while_its_result_is_committed(pool: LocalPool, outcome: str) -> None:
    """Until the commit is durable, it is listed in its previous state."""
    executor = pool.executor()
    task = await pool.submit(submission(attempts_max=1))
    assignment = await executor.take()
    has_started = hold_next_commit(pool)
    executor.finish(assignment, outcome)
    await has_started.wait()
    assert await listed(pool) == await listed(pool, states=[RUNNING]) == [task.id]
    assert await listed(pool, states=[SUCCEEDED, FAILED]) == []


async def test_a_journaled_success_is_answered_before_its_record_is_stored(pool: LocalPool) -> None:
    """Every query agrees with the answer, except the one that lets collectors delete."""
    executor, task = pool.executor(), await pool.submit(submission())
    assignment = await executor.take()
    has_started = hold_next_commit(pool)
    executor.finish(assignment, result="7", is_journaled=True)
    assert (await pool.wait(task.id)).result == "7"
    await has_started.wait()
    assert await listed(pool, states=[SUCCEEDED]) == [task.id]
    assert (await pool.get(task.id)).result == (await pool.wait(task.id)).result == "7"
    assert await queries.task_states(await pool.dispatcher(), [task.id]) == {task.id: RUNNING}


async def test_uncommitted_submissions_do_not_displace_listed_tasks(pool: LocalPool) -> None:
    """They are not listed yet, so they must not count against the limit."""
    task = await pool.submit(submission())
    has_started = hold_next_commit(pool)
    submitting = asyncio.create_task((await pool.dispatcher()).submit([submission(), submission()], CATALOG))
    await has_started.wait()
    assert await listed(pool, limit=1) == [task.id]
    pool.shard.apply_next()
    await submitting


async def test_output_is_streamed_once_and_can_be_resumed(pool: LocalPool) -> None:
    """A repeated notification repeats no output, and a late reader gets the stored output."""
    executor, task = pool.executor(), await pool.submit(submission())
    writer = pool.writer(assignment := await executor.take())
    stream = queries.stream_task(await pool.dispatcher(), task.id, TaskOutput())
    for index in (1, 2):
        await writer.append([JournalEntry(kind="output", value=str(index))])
        await writer.flush()
        executor.send(ExecutorFrame(emitted=[AttemptRef(task_id=task.id, attempt=1)] * 2))
        assert [each.index for each in (await anext(stream)).output] == [index]
    executor.finish(assignment, outputs=2)
    assert [(list(each.output), each.task.state) async for each in stream] == [([], SUCCEEDED)]
    late = queries.stream_task(await pool.dispatcher(), task.id, TaskOutput(index=1))
    assert [output.value async for each in late for output in each.output] == ["2"]


async def test_a_full_stage_stops_the_stage_before_it(pool: LocalPool) -> None:
    """Items wait upstream, can be cancelled there, and continue once after a restart."""
    first = pool.executor("w1", names=("work",))
    items = [(await pool.submit(submission("line"))).id for _ in range(4)]
    for number in range(3):
        first.finish(await first.take(), result=str(number))
    while "buffer of pipeline stage second is full" not in (await pool.get(items[2])).waiting_reason:
        await (await pool.dispatcher()).submit([], CATALOG)
    first.finish(await first.take(), result="3")
    held = await pool.get((await pool.submit(submission("line"))).id)
    assert (held.state, held.waiting_reason[:13]) == (WAITING, "back pressure")
    await pool.cancel(items[3])
    assert (await pool.wait(items[3])).state == CANCELLED
    await pool.restart()
    second = pool.executor("w2", names=("second",))
    for number in range(3):
        assignment = await second.take()
        assert assignment.arguments == f'{{"n":{number}}}'
        assert (await pool.wait(items[number])).next_task_id == assignment.task_id
        second.finish(assignment)
    first.finish(await first.take(), result='"not a number"')
    assert "the next stage rejected the result" in (await pool.wait(held.id)).error


async def test_reserved_keys_are_hidden_but_backed_up(pool: LocalPool) -> None:
    """The State API reaches neither queues nor journals; an export has both."""
    await pool.submit(submission())
    head, rows, user = f"{HEAD}id", pool.shard.rows, EmbeddedStore(pool.host, "ann")
    await user.commit({"history": b"", head: b""})
    page = writes.scan(state_pb2.ScanRequest(user="ann", limit=1), rows)
    assert ([item.key for item in page.items], page.next_key) == (["history"], "")
    with pytest.raises(InvalidRequest, match="reserved"):
        writes.check_read(state_pb2.ReadRequest(user="ann", keys=[head]))
    with pytest.raises(InvalidRequest, match="reserved"):
        writes.check_write(state_pb2.WriteRequest(user=partition_key(PARTITION), include_hidden=True), StateSettings())
    assert bulk.list_users(state_pb2.ListUsersRequest(), rows, HASH_SPACE).users == ["ann"]
    exported = {page.user: len(page.items) for batch in bulk.export_users(rows, 0, HASH_SPACE) for page in batch.users}
    assert exported == {"ann": 2, partition_key(PARTITION): 3}
