"""A cancellation reaches the children in a task's journal, through the real dispatcher."""

from __future__ import annotations

import asyncio
import json
from copy import copy
from unittest import mock

import pytest
from worker_agent.tasks.journal.writer import AlreadyEnded

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.task_pb2 import JournalEntry, TaskSubmission
from coordinator.common.model.errors import Unreachable
from coordinator.features.tasks.children import ENTRY_PREFIX, Child
from coordinator.features.tasks.summary import summarize_pools
from tests.support.drivers.dispatcher import CATALOG, POOL, LocalPool, submission
from worker_agent.tasks.owner.lifecycle import CANCELLED, SEALING, WAITING


async def record(pool: LocalPool, parent: TaskAssignment, *children: Child) -> list[TaskSubmission]:
    """Write children into a journal, after entries that only look like them, and return their submissions."""
    values = ["[", '"x"', '{"name": 1, "user": 2, "key": 3, "is_detached": false}']
    values += [json.dumps(child._asdict()) for child in children]
    await pool.writer(parent).append([JournalEntry(kind="step", name=ENTRY_PREFIX, value=each) for each in values])
    prefix = f"{parent.task_id}.{parent.submitted_unix_ms}/"
    return [
        submission(each.name, user=each.user, parent_id=parent.task_id, idempotency_key=prefix + each.key)
        for each in children
    ]


async def test_a_cancellation_continues_after_a_failover() -> None:
    """The parent is waiting for a retry. A detached child, and a forged one of another user, are left alone."""
    async with LocalPool() as pool:
        executor = pool.executor(names=("work",))
        await pool.submit(submission(user="ann"))
        parent = await executor.take()
        kinds = (("ann", False), ("ann", True), ("bob", False))
        children = await record(pool, parent, *(Child("second", user, f"{user}{flag}", flag) for user, flag in kinds))
        ids = [(await pool.submit(each)).id for each in children]
        executor.finish(parent, "FAILED", retry_after_s=600)
        dispatcher = await pool.dispatcher()
        with mock.patch.object(pool, "cancel", side_effect=Unreachable("down")):
            assert (await dispatcher.cancel(parent.task_id)).state == SEALING
            await pool.restart()
        assert (await pool.wait(parent.task_id)).state == CANCELLED
        assert [(await pool.get(each)).state for each in ids] == [CANCELLED, WAITING, WAITING]


async def test_a_child_that_arrives_after_the_cancellation_cannot_run() -> None:
    """Its submission was on its way."""
    async with LocalPool() as pool:
        executor = pool.executor()
        await pool.submit(submission(user="ann"))
        parent = await executor.take()
        (late,) = await record(pool, parent, Child("second", "ann", "k", False))
        await pool.cancel(parent.task_id)
        executor.finish(parent, "CANCELLED")
        await pool.wait(parent.task_id)
        await asyncio.sleep(0.01)
        await pool.submit(late)
        with pytest.raises(AlreadyEnded, match="cancelled"):
            await pool.writer(await executor.take()).open()


async def test_a_child_is_cancelled_after_its_definition_has_moved() -> None:
    """Its id names the old pool."""
    async with LocalPool() as pool:
        executor = pool.executor(names=("work",))
        await pool.submit(submission(user="ann"))
        parent = await executor.take()
        (child,) = await record(pool, parent, Child("second", "ann", "k", False))
        child_id = (await pool.submit(child)).id
        moved = copy(CATALOG)
        moved.partitions.update({POOL: 1, "new": 1})
        moved.tasks["second"].pool = "new"
        moved.former_pools["second"].pools.append(POOL)
        with mock.patch.object(pool.catalog, "get", mock.AsyncMock(return_value=moved)):
            await pool.cancel(parent.task_id)
            executor.finish(parent, "CANCELLED")
            await pool.wait(parent.task_id)
        assert (await pool.get(child_id)).state == CANCELLED


async def test_a_task_that_no_instance_offers_is_a_problem_of_its_pool() -> None:
    """The pool's other tasks have an instance."""
    async with LocalPool() as pool:
        executor = pool.executor(names=("work",))
        await pool.submit(submission("second"))
        await pool.submit(submission())
        await executor.take()
        (summary,) = summarize_pools([(await pool.dispatcher()).stats()])
        assert summary.problems[0].startswith("no instance offers second (1 ready)")
