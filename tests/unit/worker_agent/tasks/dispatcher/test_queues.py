"""The order, delays and dead letters of the four queues, through the real dispatcher."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from coordinator.api.v1 import task_pb2
from coordinator.common.model.errors import NotPrimary, OutcomeUnknown, TaskNotFound
from coordinator.features.tasks.settings import TaskSettings
from tests.support.drivers.dispatcher import CATALOG, LocalPool, ScriptedExecutor, submission
from tests.support.waiting import eventually


@pytest.fixture
async def pool() -> AsyncIterator[LocalPool]:
    async with LocalPool(TaskSettings(backoff_s=0.01)) as running:
        yield running


async def submit(pool: LocalPool, *tasks: task_pb2.TaskSubmission) -> list[str]:
    """Submit tasks in one batch."""
    dispatcher = await pool.dispatcher()
    task_ids = [outcome.id for outcome in await dispatcher.submit(tasks, CATALOG)]
    assert all(task_ids)
    return task_ids


async def run(executor: ScriptedExecutor, count: int, outcome: str = "SUCCEEDED") -> list[str]:
    """Finish the next assignments and return their task ids."""
    task_ids = []
    for _ in range(count):
        assignment = await executor.take()
        executor.finish(assignment, outcome)
        task_ids.append(assignment.task_id)
    return task_ids


async def test_classes_run_by_priority_then_in_order(pool: LocalPool) -> None:
    """The order holds across all four queues."""
    tasks = [submission(priority=f"P{number}") for number in (6, 5, 4, 3, 2, 1, 0, 2, 0)]
    await submit(pool, *tasks)
    assert await run(pool.executor(), len(tasks)) == [task.id for task in sorted(tasks, key=lambda task: task.priority)]


async def test_users_take_turns(pool: LocalPool) -> None:
    """One user's backlog in the normal queue does not delay another user."""
    task_ids = await submit(pool, *(submission(priority="P4", user=user) for user in ["ann"] * 600 + ["bob"]))
    assert task_ids[-1] in await run(pool.executor(), 2)


@pytest.mark.parametrize(("low", "high"), [("P6", "P0"), ("P3", "P2")])
async def test_urgent_task_gets_the_next_slot(pool: LocalPool, low: str, high: str) -> None:
    """It passes 3,000 waiting tasks, in another queue or in its own."""
    for _ in range(3):
        await submit(pool, *(submission(priority=low) for _ in range(1_000)))
    executor = pool.executor()
    running = await executor.take()
    urgent = await pool.submit(submission(priority=high))
    executor.finish(running)
    assert await run(executor, 1) == [urgent.id]


async def test_delay_deadline_and_cancellation(pool: LocalPool) -> None:
    """A delayed task starts when it is due. Expired and cancelled tasks never start."""
    expired, cancelled = await submit(pool, submission(deadline_s=0.01), submission())
    assert (await pool.cancel(cancelled)).state == task_pb2.TASK_STATE_CANCELLED
    assert (await pool.wait(expired)).state == task_pb2.TASK_STATE_EXPIRED
    [delayed] = await submit(pool, submission(delay_s=0.2))
    assert await run(pool.executor(), 1) == [delayed]
    task = await pool.wait(delayed)
    assert task.attempts[0].started_unix_ms >= task.submitted_unix_ms + 200


async def test_dead_letter_survives_a_restart_and_is_replayed(pool: LocalPool) -> None:
    """Three failures make a dead letter."""
    [task_id] = await submit(pool, submission(priority="P1"))
    executor = pool.executor()
    await run(executor, 3, "FAILED")
    assert (await pool.wait(task_id)).state == task_pb2.TASK_STATE_FAILED
    await pool.restart()
    assert await (await pool.dispatcher()).resolve_dead([task_id], drop=False) == 1
    await run(executor, 1)
    assert (await pool.wait(task_id)).state == task_pb2.TASK_STATE_SUCCEEDED


async def test_new_dispatcher_keeps_attempts_and_order(pool: LocalPool) -> None:
    """It also fences the previous dispatcher, which is still connected."""
    task_ids = await submit(pool, *(submission("chat", "P1", user="ann") for _ in range(3)))
    executor = pool.executor(slots=3)
    first = await executor.take()
    task_ids += await submit(pool, submission("chat", "P1", user="ann"))
    old = await pool.dispatcher()
    await pool.dispatcher(take_over=True)
    with pytest.raises((NotPrimary, OutcomeUnknown)):
        await old.cancel(task_ids[1])
    executor.finish(first, "FAILED")
    retry = await executor.take()
    assert (retry.task_id, retry.attempt) == (first.task_id, 2)
    executor.finish(retry)
    assert await run(executor, 3) == task_ids[1:]


async def test_idempotency_key_expires_with_the_result() -> None:
    """The key is a duplicate while the record exists, and runs again afterwards."""
    task = submission(idempotency_key="once")

    async def is_gone(pool: LocalPool) -> bool:
        [found] = await asyncio.gather(pool.get(task.id), return_exceptions=True)
        return isinstance(found, TaskNotFound)

    async with LocalPool(TaskSettings(result_ttl_s=0.1)) as pool:
        executor = pool.executor()
        for _ in range(2):
            assert [(await pool.submit(task)).is_duplicate for _ in range(2)] == [False, True]
            await run(executor, 1)
            await eventually("the result expires", lambda: is_gone(pool))


async def test_a_chain_ends_at_a_refusal_or_a_duplicate(pool: LocalPool) -> None:
    """An old duplicate in the middle must not let the third submission overtake the first."""
    await pool.submit(old := submission(idempotency_key="old"))
    chain = [submission(delay_s=-1), old, submission(), submission(), submission()]
    for index, task in enumerate(chain):
        task.nonce, task.after_nonce = str(index), "" if index in (0, 3) else str(index - 1)
    outcomes = await (await pool.dispatcher()).submit(chain, CATALOG)
    assert [each.error.code for each in outcomes] == ["InvalidRequest", "", "Refused", "", ""]
