"""One task: its waterfall, model calls and log.

A journal is read in blocks of consecutive entries. Entries never change, so a block is read again only when it grows.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from coordinator.api.conversion import from_proto
from coordinator.api.records import TaskInfo
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.model.errors import InvalidRequest, TaskNotFound
from coordinator.fleet.tasks.cli.formatting import arguments_text, cached_share_text
from coordinator.fleet.tasks.history import LogLine, shorten
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.ui.cache import REFRESH_S, SLOW_REFRESH_S
from coordinator.ui.routing import Context, PageRoute, View
from coordinator.ui.transcript import without_bookkeeping
from coordinator.ui.waterfall import Row, arrange, entry_row, time_axis

BLOCK_ENTRIES = 100
BLOCK_REFRESH_S = 300.0
INDEX_MAX = 2**32 - 1
LINE_CHARS_MAX = 1_000
ENTRY_CHARS_MAX = 100_000
CONCURRENT_CALLS = 20


class Window(NamedTuple):
    """The part of a log that a page shows: the entries after `start` up to `end`, out of `length` in total."""

    start: int
    end: int
    length: int

    @classmethod
    def ending_at(cls, end: int, length: int) -> Window:
        """Return the window of up to two blocks that ends at `end`, or at the end of the log if that is 0."""
        end = min(end or length, length)
        return cls(max(0, (end - 1) // BLOCK_ENTRIES - 1) * BLOCK_ENTRIES, end, length)

    @property
    def later_end(self) -> int:
        """The `end` of the next newer window, or 0 if that is the newest one, which follows the log as it grows."""
        return end if (end := self.end + 2 * BLOCK_ENTRIES) < self.length else 0


class Stage(NamedTuple):
    """What the page shows of a plain task, or of one stage of a pipeline."""

    task: TaskInfo
    rows: list[Row]
    steps: Window
    lines: list[LogLine]
    log: Window
    bookkeeping: int
    """The number of steps that only a replay needs. `rows` includes them only if the URL has `bookkeeping=shown`."""


async def _length(router: TaskRouter, task_id: str, log: str) -> int:
    return (await router.read_journal(task_id, log, INDEX_MAX)).count


async def _entries(router: TaskRouter, task_id: str, log: str, after: int, end: int) -> AsyncIterator[JournalEntry]:
    while after < end and (page := (await router.read_journal(task_id, log, after)).entries):
        for entry in page[: end - after]:
            yield entry
        after = page[-1].index


async def _steps(router: TaskRouter, task_id: str, run_ms: int, after: int, end: int) -> list[Row]:
    return [row async for entry in _entries(router, task_id, "steps", after, end) if (row := entry_row(entry))]


async def _lines(router: TaskRouter, task_id: str, run_ms: int, after: int, end: int) -> list[LogLine]:
    return [
        LogLine(0, entry.attempt, entry.started_unix_ms, shorten(entry.value.removesuffix("\n"), LINE_CHARS_MAX))
        async for entry in _entries(router, task_id, "lines", after, end)
        if entry.kind == "line"
    ]


async def _children(router: TaskRouter, ids: tuple[str, ...]) -> dict[str, TaskInfo]:
    found = {}

    async def read(task_id: str) -> None:
        with suppress(TaskNotFound):
            task = from_proto(TaskInfo, await router.get(task_id))
            reason = task.waiting_reason
            found[task_id] = TaskInfo(state=task.state, finished_unix_ms=task.finished_unix_ms, waiting_reason=reason)

    for start in range(0, len(ids), CONCURRENT_CALLS):
        await asyncio.gather(*map(read, ids[start : start + CONCURRENT_CALLS]))
    return found


async def _read_window[T](
    view: View, task: TaskInfo, log: str, read: Callable[..., Awaitable[list[T]]]
) -> tuple[list[T], Window]:
    router, wanted_end = view.cluster.task_router, view.number(f"{log}{task.pipeline.stage}", int, "0")
    window = Window.ending_at(wanted_end, await view.read(_length, router, task.id, log) or 0)
    # An idempotency key gives a later task the same id, so the time of the run is part of the cache key.
    blocks = await asyncio.gather(
        *(
            view.read(read, router, task.id, task.run_unix_ms, after, end, interval_s=BLOCK_REFRESH_S)
            for after in range(window.start, window.end, BLOCK_ENTRIES)
            for end in [min(after + BLOCK_ENTRIES, window.end)]
        )
    )
    return [each for block in blocks for each in block or ()], window


async def _stage(view: View, task: TaskInfo) -> Stage:
    (steps, window), (lines, log) = await asyncio.gather(
        _read_window(view, task, "steps", _steps), _read_window(view, task, "lines", _lines)
    )
    ids = tuple(row.link for row in steps if row.kind == "child")
    interval_s = REFRESH_S if len(ids) <= CONCURRENT_CALLS else SLOW_REFRESH_S
    children = await view.read(_children, view.cluster.task_router, ids, interval_s=interval_s) if ids else None
    rows = arrange(task, steps, children or {}, is_first=not window.start, is_last=window.end == window.length)
    notable = without_bookkeeping(rows)
    bookkeeping = len(rows) - len(notable)
    if view.text("bookkeeping") != "shown":
        rows = notable
    return Stage(task=task, rows=rows, steps=window, lines=lines, log=log, bookkeeping=bookkeeping)


async def _records(router: TaskRouter, task_id: str) -> list[TaskInfo]:
    return [from_proto(TaskInfo, each) for each in await router.stages(task_id)]


async def _task(view: View) -> Context:
    if not (records := await view.read(_records, view.cluster.task_router, view.text("id"))):
        return {"task": None}
    stages = await asyncio.gather(*(_stage(view, each) for each in records))
    is_whole = all(each.steps.end - each.steps.start == each.steps.length for each in stages)
    attempts = [attempt for each in records for attempt in each.attempts]
    return {
        "task": records[-1],
        "arguments": arguments_text(records[-1]),
        "questions": {signal: each for each in records[-1].open_questions for signal in each.signals},
        "stages": stages,
        "attempts": attempts,
        "cached_share": cached_share_text(attempts),
        "axis": time_axis([row for each in stages for row in each.rows], view.now_ms, is_whole=is_whole),
    }


class FirstSteps(NamedTuple):
    """The first rows of a task's timeline, without payloads and without the steps that only a replay needs."""

    rows: list[Row]
    has_more: bool


async def first_steps(router: TaskRouter, task_id: str, after_ms: int) -> FirstSteps | None:
    """Return the steps among the first `2 * BLOCK_ENTRIES` journal entries, or None if the task is no longer stored.

    Args:
        after_ms: A time at which the task existed. A task that was submitted later only reuses its id.
    """
    try:
        task = from_proto(TaskInfo, await router.get(task_id))
        length = await _length(router, task_id, "steps")
        end = min(length, 2 * BLOCK_ENTRIES)
        steps = await _steps(router, task_id, task.run_unix_ms, 0, end)
    except TaskNotFound:
        return None
    if task.submitted_unix_ms > after_ms:
        return None
    rows = arrange(task, steps, {}, is_first=True, is_last=end == length)
    shown = [replace(row, texts=()) for row in without_bookkeeping(rows) if row.index]
    return FirstSteps(shown, has_more=end < length)


async def _whole_step(router: TaskRouter, task_id: str, index: int) -> Row:
    async for entry in _entries(router, task_id, "steps", index - 1, index):
        if row := entry_row(entry, ENTRY_CHARS_MAX):
            return row
    raise InvalidRequest(f"task {task_id} has no step {index}; choose one on the task's page")


async def _step(view: View) -> Context:
    if not 1 <= (index := view.number("index", int)) <= INDEX_MAX:
        raise InvalidRequest(f"invalid step {index}; choose one on the task's page")
    router = view.cluster.task_router
    return {"row": await view.read(_whole_step, router, view.text("id"), index, interval_s=SLOW_REFRESH_S)}


PAGES = [
    PageRoute("/tasks/{id}", "TaskService/ReadJournal", "task.html", _task),
    PageRoute("/tasks/{id}/steps/{index}", "TaskService/ReadJournal", "step.html", _step),
]
