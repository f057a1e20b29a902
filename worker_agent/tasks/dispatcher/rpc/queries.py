"""Read-only calls on one dispatcher. Callers see only durable states: those in storage, and journaled successes."""

from __future__ import annotations

import asyncio
import heapq
import sys
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from itertools import islice
from operator import attrgetter
from typing import TypeVar

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.task_pb2 import ListTasksRequest, Task, TaskOutput
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.tls import audit
from coordinator.features.tasks import model
from coordinator.features.tasks.children import ENTRY_PREFIX, Child
from coordinator.features.tasks.router import TaskRouter
from worker_agent.tasks.dispatcher.children import child_ids
from worker_agent.tasks.dispatcher.decisions import lifecycle
from worker_agent.tasks.dispatcher.decisions.queues import Entry, Phase
from worker_agent.tasks.dispatcher.decisions.waits import describe
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.records import EXPIRED_INDEX, FINISHED_INDEX, FORWARDED_INDEX, PAGE_ROWS
from worker_agent.tasks.journal.layout import LINES, OUTPUTS, STEPS, Address
from worker_agent.tasks.journal.output import OutputReader

OUTPUT_POLL_S = 5.0
LIST_PAGE_BYTES = 256 << 10
LIST_BYTES_PER_S = 32 << 20
"""The rate at which one user's listing reads large records."""
UNLIMITED = Scope()

Item = TypeVar("Item", Entry, Task)


async def get_task(dispatcher: Dispatcher, task_id: str, scope: Scope = UNLIMITED) -> Task:
    """Return a task and why it is waiting. Raises TaskNotFound, also for a task outside the scope."""
    if task := (await _find(dispatcher, [task_id])).get(task_id):
        if _covers(scope, task):
            return _explain(dispatcher, task)
        _audit_hidden(scope, task_id)
    raise dispatcher.machine.not_found(task_id)


async def wait_tasks(
    dispatcher: Dispatcher, scopes: Mapping[str, Scope]
) -> AsyncGenerator[task_pb2.WaitTasksResponse, None]:
    """Yield each task once it has finished. `scopes` has the task ids, each with the scope of its caller."""
    pending, table = set(scopes), dispatcher.machine.table
    finished: dict[str, Task] = {}
    changed = asyncio.Event()

    def on_progress(task: Task | None) -> None:
        if task is not None and task.id in pending and _covers(scopes[task.id], task):
            pending.remove(task.id)
            finished[task.id] = task
        changed.set()

    with dispatcher.listen(list(pending), on_progress):
        stored = [
            each for each in pending if each not in table.entries or not _covers(scopes[each], table.entries[each])
        ]
        while pending or finished:
            if stored:
                page, stored = stored[:PAGE_ROWS], stored[PAGE_ROWS:]
                found = await _find(dispatcher, page)
                for task_id in [task.id for task in found.values() if not _covers(scopes[task.id], task)]:
                    _audit_hidden(scopes[task_id], found.pop(task_id).id)
                for task in found.values():
                    on_progress(task if task.state in model.FINAL_STATES else None)
                if missing := pending.intersection(page) - found.keys():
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
    dispatcher: Dispatcher, task_id: str, after: TaskOutput, scope: Scope = UNLIMITED
) -> AsyncGenerator[task_pb2.StreamTaskResponse, None]:
    """Yield a task's output after a position, then its final record."""
    final: list[Task] = []
    changed = asyncio.Event()

    def on_progress(task: Task | None) -> None:
        if task is not None and task.state in model.FINAL_STATES:
            final.append(task)
        changed.set()

    with dispatcher.listen([task_id], on_progress):
        on_progress(task := await get_task(dispatcher, task_id, scope))
        reader = OutputReader(dispatcher.journals, task, after)
        while True:
            dispatcher.check_running()
            changed.clear()
            finished = final[0] if final else None  # Noted before the read, which then has all of its output.
            if (entry := dispatcher.machine.table.entries.get(task_id)) and not finished:
                known = entry.record or Task(output_offset=task.output_offset)
                if (known.taker_id, known.output_offset) != (task.taker_id, task.output_offset):
                    task = await get_task(dispatcher, task_id, scope)
            if retraction := reader.follow(finished or task):
                yield task_pb2.StreamTaskResponse(output=[retraction])
            # A message that was sealed does not know how much output its taker has.
            is_counted = finished and finished.state == lifecycle.SUCCEEDED and not finished.taker_id
            if finished and is_counted and reader.index >= finished.outputs:
                break
            if output := await reader.read():
                yield task_pb2.StreamTaskResponse(output=output)
            elif finished:
                reader.check_complete(finished)
                break
            else:
                # A notification is lost if the executor dies, or its stream breaks, just after a write.
                with suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), OUTPUT_POLL_S)
    yield task_pb2.StreamTaskResponse(task=finished)


async def read_journal(
    dispatcher: Dispatcher, request: task_pb2.ReadJournalRequest, scope: Scope, router: TaskRouter, secret: bytes
) -> task_pb2.ReadJournalResponse:
    """Return a page of one of a task's logs. Ids of children derive from `secret`. Raises TaskNotFound."""
    if request.log not in (STEPS, OUTPUTS, LINES):
        raise InvalidRequest(f"unknown journal log {request.log[:100]!r}; use {STEPS}, {OUTPUTS} or {LINES}")
    task = await get_task(dispatcher, request.id, scope)
    if scope.user is not None:  # They hold the application's prompts, tool results and tracebacks.
        raise Forbidden("a user's token may not read steps and logs; use a service token")
    address = Address.of(task.id, task.user)
    head, _ = await dispatcher.journals.head(address)
    entries = await dispatcher.journals.read(address, head, request.log, request.after)
    candidates: list[tuple[task_pb2.JournalEntry, list[str]]] = []
    for entry in entries:
        entry.child_id = ""
        if entry.name.startswith(ENTRY_PREFIX):
            if child := Child.of(entry):
                catalog = await router.catalog.get()
                candidates.append((entry, child_ids(child, task.id, head.submitted_unix_ms, catalog, secret)))
            await asyncio.sleep(0)
    # A definition that has changed its pool leaves several ids, of which one has a record.
    states = await router.states(each for _, ids in candidates if len(ids) > 1 for each in ids)
    for entry, ids in candidates:
        entry.child_id = max(ids, key=lambda each: bool(states.get(each)), default="")
    return task_pb2.ReadJournalResponse(entries=entries, count=getattr(head, request.log))


async def task_states(dispatcher: Dispatcher, task_ids: Sequence[str]) -> dict[str, task_pb2.TaskState.ValueType]:
    """Return the states of the tasks that exist."""
    dispatcher.check_running()
    entries = dispatcher.machine.table.entries
    # Collectors keep asking about long waits. A stale answer only makes them keep something for another pass.
    states = {each: lifecycle.WAITING for each in task_ids if each in entries and entries[each].record is None}
    stored = [each for each in task_ids if each not in states]
    for start in range(0, len(stored), PAGE_ROWS):
        # Not `_find`: a collector needs the record itself to be final.
        page = await dispatcher.read(dispatcher.records.find(stored[start : start + PAGE_ROWS]))
        states |= {task.id: task.state for task in page.values()}
        await asyncio.sleep(0)
    return states


async def task_waits(dispatcher: Dispatcher, ids: Sequence[str]) -> list[task_pb2.TaskWaits]:
    """Return those of the tasks that wait for other tasks. Running tasks are answered from memory."""
    dispatcher.check_running()
    machine, entries = dispatcher.machine, dispatcher.machine.table.entries
    waits = {each: found for each in ids if each in entries and (found := machine.waits(entries[each]))}
    stored = [each for each in ids if each not in entries or (each in waits and waits[each].is_in_line)]
    for start in range(0, len(stored), PAGE_ROWS):
        for task in (await _find(dispatcher, stored[start : start + PAGE_ROWS])).values():
            if task.next_task_id:
                waits[task.id] = task_pb2.TaskWaits(id=task.id, name=task.name, waits_for=[task.next_task_id])
            if task.id in waits:
                waits[task.id].parent_id = task.parent_id
    return list(waits.values())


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


async def list_tasks(
    dispatcher: Dispatcher, request: ListTasksRequest, scope: Scope = UNLIMITED
) -> task_pb2.ListTasksResponse:
    """Return summaries of the newest matching tasks.

    Of the finished ones, only `LIST_TASKS_MAX` on either side of the period's end are searched.
    """
    limit = request.limit or model.LIST_TASKS_DEFAULT
    if limit > model.LIST_TASKS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {model.LIST_TASKS_MAX}")
    states = set(request.states) or set(task_pb2.TaskState.values()) - {lifecycle.FORWARDED}
    queue, user, name = request.queue, request.user, request.name
    check_period(since_ms := request.since_unix_ms, until_ms := request.until_unix_ms)

    def matches(entry: Entry) -> bool:
        return (
            (entry.record.state if entry.record else lifecycle.WAITING) in states
            and since_ms <= entry.submitted_ms <= (until_ms or entry.submitted_ms)
            and queue in ("", entry.queue)
            and user in ("", entry.user)
            and _covers(scope, entry)
            and (name in ("", entry.name) or entry.stage.startswith(f"{name}/"))
        )

    dead, table = dead_letter_ids(dispatcher, queue), dispatcher.machine.table
    if owner := user or scope.user:
        dead = [each for each in dead if table.dead[each].holding.user == owner]
    # Memory does not tell whether an uncommitted task matches, so each of them is looked up in storage.
    uncommitted = dispatcher.uncommitted()
    # The entries are nearly in order, so sorting them is cheaper than calling `matches` on each.
    entries = _newest_first(table.entries.values()) if states - model.FINAL_STATES else []
    sources = [
        [task.id for task in _newest_first(uncommitted.values())],
        list(islice((entry.id for entry in entries if matches(entry) and entry.id not in uncommitted), limit + 1)),
        [each for each in reversed(dead) if table.dead[each].finished_ms >= since_ms and lifecycle.FAILED in states],
    ]
    for index, indexed_states in (
        (FINISHED_INDEX, {lifecycle.SUCCEEDED, lifecycle.CANCELLED}),
        (EXPIRED_INDEX, {lifecycle.EXPIRED}),
        (FORWARDED_INDEX, {lifecycle.FORWARDED}),
    ):
        if states & indexed_states:
            sources.append(
                await dispatcher.read(dispatcher.records.newest_ids(index, model.LIST_TASKS_MAX, since_ms, until_ms))
            )
            if until_ms:  # Tasks that were still unfinished at the end of the period.
                later = await dispatcher.read(dispatcher.records.oldest_ids(index, model.LIST_TASKS_MAX, until_ms + 1))
                sources.append(later[::-1])
    found: dict[str, Task] = {}
    for ids in sources:
        enough = len(found) + limit
        start, rows = 0, 2
        while start < len(ids):
            page = await _find(dispatcher, ids[start : start + rows])
            # Records can be large, and are read on the loop that serves shards.
            size_bytes = sum(task.ByteSize() for task in page.values())
            start, rows = start + rows, 2 if size_bytes > LIST_PAGE_BYTES else min(2 * rows, PAGE_ROWS)
            found |= {task.id: _summary(_explain(dispatcher, task)) for task in page.values() if matches(Entry(task))}
            if len(found) > enough:
                break
            await asyncio.sleep(size_bytes / LIST_BYTES_PER_S if scope.user and size_bytes > LIST_PAGE_BYTES else 0)
    is_truncated = len(found) > limit or model.LIST_TASKS_MAX in map(len, sources)
    tasks = heapq.nlargest(limit, found.values(), lambda task: task.sequence)
    return task_pb2.ListTasksResponse(tasks=tasks, is_truncated=is_truncated)


async def _find(dispatcher: Dispatcher, task_ids: Sequence[str]) -> dict[str, Task]:
    dispatcher.check_running()
    answered = {each: copy(dispatcher.answered[each]) for each in task_ids if each in dispatcher.answered}
    return await dispatcher.read(dispatcher.records.find(task_ids)) | answered


def _covers(scope: Scope, task: Task | Entry) -> bool:
    pipeline = task.stage.partition("/")[0] if isinstance(task, Entry) else task.pipeline.definition.name
    return scope.covers(task.user, pipeline or task.name)


def _audit_hidden(scope: Scope, task_id: str) -> None:
    # Users are unlimited in number, so they share one caller's budget of records.
    audit.refused("scoped caller", "TaskService", f"task {task_id} is outside the scope of user {scope.user!r}")


def _newest_first(items: Iterable[Item]) -> list[Item]:
    return sorted(items, key=attrgetter("sequence"), reverse=True)


def _explain(dispatcher: Dispatcher, task: Task) -> Task:
    if entry := dispatcher.machine.table.entries.get(task.id):
        clock = dispatcher.clock
        task.waiting_reason = dispatcher.machine.waiting_reason(entry, clock.monotonic(), clock.wall_ms())
        if pause := dispatcher.machine.table.pauses.get(entry):
            task.wait.MergeFrom(pause.wait)
        if entry.phase is Phase.SUSPENDED and task.HasField("wait"):
            task.waiting_reason = describe(task.wait)
        elif not pause or not pause.HasField("wait"):
            task.ClearField("wait")
    return task


def _summary(task: Task) -> Task:
    """Remove everything that the reader role must not see."""
    for name in ("arguments", "result", "error", "unused_steps", "trace_context", "signals"):
        task.ClearField(name)
    for attempt in task.attempts:
        attempt.error = ""
    return Task.FromString(task.SerializeToString())  # Clearing a field does not free its memory.
