"""Read-only calls on one dispatcher. Task states come from storage, so callers never see an uncommitted one."""

from __future__ import annotations

import asyncio
import heapq
import sys
from bisect import bisect_right
from collections.abc import AsyncGenerator, Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import TypeVar

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.task_pb2 import ListTasksRequest, Task, TaskOutput
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.grpc_errors import encode_error
from coordinator.features.tasks import model
from worker_agent.tasks.dispatcher import lifecycle
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.queues import Entry
from worker_agent.tasks.dispatcher.records import EXPIRED_INDEX, FINISHED_INDEX, FORWARDED_INDEX, PAGE_ROWS

Item = TypeVar("Item", Entry, Task)


async def get_task(dispatcher: Dispatcher, task_id: str) -> Task:
    """Return a task and why it is waiting. Raises TaskNotFound."""
    if task := (await _find(dispatcher, [task_id])).get(task_id):
        return _explain(dispatcher, task)
    raise dispatcher.machine.not_found(task_id)


async def wait_tasks(dispatcher: Dispatcher, ids: Iterable[str]) -> AsyncGenerator[task_pb2.WaitTasksResponse, None]:
    """Yield each task once it has finished."""
    pending, table = set(ids), dispatcher.machine.table
    finished: dict[str, Task] = {}
    changed = asyncio.Event()

    def on_progress(task: Task | None) -> None:
        if task is not None and task.id in pending:
            pending.remove(task.id)
            finished[task.id] = task
        changed.set()

    with dispatcher.listen(list(pending), on_progress):
        stored = [task_id for task_id in pending if task_id not in table.entries]
        while pending or finished:
            if stored:
                page, stored = stored[:PAGE_ROWS], stored[PAGE_ROWS:]
                found = await _find(dispatcher, page)
                for task in found.values():
                    on_progress(task if task.state in model.FINAL_STATES else None)
                # With a store offline, keep waiting: its return restarts the dispatcher, and the caller asks again.
                if (missing := pending.intersection(page) - found.keys()) and not table.is_partial:
                    pending -= missing
                    errors = {task_id: encode_error(dispatcher.machine.not_found(task_id)) for task_id in missing}
                    yield task_pb2.WaitTasksResponse(errors=errors)
            elif not finished:
                dispatcher.check_running()
                changed.clear()
                await changed.wait()
            tasks, finished = finished.values(), {}
            for batch in model.batches(tasks, Task.ByteSize):
                yield task_pb2.WaitTasksResponse(tasks=batch)


async def stream_task(
    dispatcher: Dispatcher, task_id: str, after: TaskOutput
) -> AsyncGenerator[task_pb2.StreamTaskResponse, None]:
    """Yield a task's output after a position, then its final record."""
    final: list[Task] = []
    changed = asyncio.Event()

    def on_progress(task: Task | None) -> None:
        if task is not None and task.state in model.FINAL_STATES:
            final.append(task)
        changed.set()

    def unsent(task: Task) -> list[TaskOutput]:
        return task.output[bisect_right(task.output, _position(after), key=_position) :]

    with dispatcher.listen([task_id], on_progress):
        on_progress(await get_task(dispatcher, task_id))
        while not final:
            dispatcher.check_running()
            changed.clear()
            entry = dispatcher.machine.table.entries.get(task_id)
            if entry and entry.record and (output := unsent(entry.record)):
                after = output[-1]
                yield task_pb2.StreamTaskResponse(output=output)
            await changed.wait()
    yield task_pb2.StreamTaskResponse(output=unsent(final[0]), task=final[0])


def dead_letter_ids(dispatcher: Dispatcher, queue: str) -> list[str]:
    """Return the dead letters of one queue, or of all if it is empty, oldest first."""
    _check_queue(queue)
    letters = sorted(dispatcher.machine.table.dead.items(), key=lambda item: item[1].finished_ms)
    return [task_id for task_id, letter in letters if queue in ("", model.CLASSES[letter.priority].queue)]


async def expired_ids(dispatcher: Dispatcher, queue: str) -> list[str]:
    """Return the expired tasks of one queue, or of all if it is empty, in the order in which they were queued."""
    _check_queue(queue)
    ids = await dispatcher.read(dispatcher.records.newest_ids(EXPIRED_INDEX, sys.maxsize))
    found: list[tuple[int, str]] = []
    for start in range(0, len(ids), PAGE_ROWS):
        tasks = (await _find(dispatcher, ids[start : start + PAGE_ROWS])).values()
        found += [(task.sequence, task.id) for task in tasks if queue in ("", model.CLASSES[task.priority].queue)]
        await asyncio.sleep(0)
    return [task_id for _, task_id in sorted(found)]


def _check_queue(queue: str) -> None:
    if queue and queue not in model.QUEUES:
        raise InvalidRequest(f"unknown queue {queue!r}; use one of {', '.join(model.QUEUES)}")


async def list_tasks(dispatcher: Dispatcher, request: ListTasksRequest) -> task_pb2.ListTasksResponse:
    """Return summaries of the newest matching tasks. Only the latest `LIST_TASKS_MAX` finished ones are searched."""
    limit = request.limit or model.LIST_TASKS_DEFAULT
    if limit > model.LIST_TASKS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {model.LIST_TASKS_MAX}")
    states = set(request.states) or set(task_pb2.TaskState.values()) - {lifecycle.FORWARDED}
    queue, user, name = request.queue, request.user, request.name

    def matches(entry: Entry) -> bool:
        return (
            (entry.record.state if entry.record else lifecycle.WAITING) in states
            and queue in ("", entry.queue)
            and user in ("", entry.user)
            and (name in ("", entry.name) or entry.stage.startswith(f"{name}/"))
        )

    dead, table = dead_letter_ids(dispatcher, queue), dispatcher.machine.table
    # Memory does not tell whether an uncommitted task matches, so each of them is looked up in storage.
    uncommitted = dispatcher.uncommitted()
    # The entries are nearly in order, so sorting them is cheaper than calling `matches` on each.
    entries = _newest_first(table.entries.values()) if states - model.FINAL_STATES else []
    sources = [
        [task.id for task in _newest_first(uncommitted.values())],
        list(islice((entry.id for entry in entries if matches(entry) and entry.id not in uncommitted), limit + 1)),
        dead[::-1] if lifecycle.FAILED in states else [],
    ]
    for index, indexed_states in (
        (FINISHED_INDEX, {lifecycle.SUCCEEDED, lifecycle.CANCELLED}),
        (EXPIRED_INDEX, {lifecycle.EXPIRED}),
        (FORWARDED_INDEX, {lifecycle.FORWARDED}),
    ):
        if states & indexed_states:
            sources.append(await dispatcher.read(dispatcher.records.newest_ids(index, model.LIST_TASKS_MAX)))
    found: dict[str, Task] = {}
    for ids in sources:
        enough = len(found) + limit
        for start in range(0, len(ids), PAGE_ROWS):
            page = await _find(dispatcher, ids[start : start + PAGE_ROWS])
            found |= {task.id: _summary(_explain(dispatcher, task)) for task in page.values() if matches(Entry(task))}
            if len(found) > enough:
                break
            await asyncio.sleep(0)
    is_truncated = len(found) > limit or table.is_partial or model.LIST_TASKS_MAX in map(len, sources)
    tasks = heapq.nlargest(limit, found.values(), lambda task: task.sequence)
    return task_pb2.ListTasksResponse(tasks=tasks, is_truncated=is_truncated)


async def _find(dispatcher: Dispatcher, task_ids: Sequence[str]) -> dict[str, Task]:
    dispatcher.check_running()
    return await dispatcher.read(dispatcher.records.find(task_ids))


def _newest_first(items: Iterable[Item]) -> list[Item]:
    return sorted(items, key=attrgetter("sequence"), reverse=True)


def _position(output: TaskOutput) -> tuple[int, int, int]:
    return output.stage, output.attempt, output.index


def _explain(dispatcher: Dispatcher, task: Task) -> Task:
    if entry := dispatcher.machine.table.entries.get(task.id):
        clock = dispatcher.clock
        task.waiting_reason = dispatcher.machine.waiting_reason(entry, clock.monotonic(), clock.wall_ms())
    return task


def _summary(task: Task) -> Task:
    """Remove everything that the reader role must not see."""
    for name in ("arguments", "result", "error", "steps", "output", "trace_context"):
        task.ClearField(name)
    for attempt in task.attempts:
        attempt.error = attempt.log = ""
        attempt.ClearField("steps")
    return Task.FromString(task.SerializeToString())  # Clearing a field does not free its memory.
