"""Find cycles of waits among tasks, and break them.

A running task waits for the tasks whose results it awaits, a serial task for the head of its user's line, and a
forwarded pipeline stage for the next one. Each executor reports its attempts' waits to their dispatcher. For a wait
that lasts, it follows these edges through all dispatchers. They answer at different times, so a cycle counts only if a
second reading shows it again. All executors choose the same wait of a cycle to fail.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.task_pb2 import TaskWaits
from coordinator.common.model.errors import CoordinatorError, WaitCycle
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.features.tasks.router import TaskRouter

TICK_S = 0.05
"""Waits are reported at most this often. A shorter wait is never checked."""
CHECK_S_MAX = 3.0
"""The time between the checks of a wait doubles up to this. A cycle can also close later, when a line moves."""
CONFIRM_S = 0.1
"""Time for the report of a wait that has just ended to reach its dispatcher."""


def find_cycle(graph: Mapping[str, TaskWaits], waiter: str, awaited: str) -> list[TaskWaits]:
    """Return a shortest cycle through a wait, starting with the waiter, if this wait is the one to fail. Else []."""
    if waiter not in graph or awaited not in graph[waiter].waits_for:
        return []
    paths, queue = {awaited: [waiter]}, deque([awaited])
    while queue and waiter not in paths:
        task_id = queue.popleft()
        for successor in graph[task_id].waits_for if task_id in graph else ():
            if successor not in paths:
                paths[successor] = [*paths[task_id], task_id]
                queue.append(successor)
    cycle = [graph[task_id] for task_id in paths.get(waiter, ())]
    # Prefer the wait for a task that cannot start, because its waiter can then withdraw that task.
    ranks = [(_blocked(cycle[at + 1 :] + cycle) is None, each.id) for at, each in enumerate(cycle) if each.attempt]
    return cycle if cycle and cycle[0].attempt and ranks[0] == min(ranks) else []


def _blocked(path: list[TaskWaits]) -> TaskWaits | None:
    """Return the first task of a path, or its current pipeline stage, if it waits in its user's line."""
    first = next(each for each in path if each.attempt or each.is_in_line)
    return first if first.is_in_line else None


def describe_cycle(cycle: list[TaskWaits]) -> str:
    """Name the members of a cycle in order."""
    links = (f"{each.name} ({each.id}) {'is in line behind' if each.is_in_line else 'waits for'}" for each in cycle)
    return f"{' '.join(links)} {cycle[0].name}; remove one of these waits, for example with ctx.submit"


async def explore(
    read: Callable[[Iterable[str]], Awaitable[dict[str, TaskWaits]]], roots: Iterable[str]
) -> dict[str, TaskWaits]:
    """Return the waits that can be reached from some tasks, by task id."""
    graph: dict[str, TaskWaits] = {}
    seen, unread = set[str](), set(roots)
    while unread:
        seen |= unread
        graph |= (found := await read(unread))
        unread = {task_id for each in found.values() for task_id in each.waits_for} - seen
    return graph


@dataclass(eq=False)
class _Wait:
    router: TaskRouter
    task_id: str
    attempt: int
    awaited: str
    started_s: float
    check_at_s: float
    interrupt: asyncio.Timeout
    cycle: list[TaskWaits] | None = None


class Waits:
    """The waits of the attempts on one dispatcher stream."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """`on_change` is called when `report` has something to add to a frame."""
        self._on_change = on_change
        self._waits: set[_Wait] = set()
        self._reported: set[_Wait] = set()
        self._is_report_due = False
        self._is_watching = False
        self.background = BackgroundTasks()
        """The owner cancels these when it closes."""

    async def wait(self, router: TaskRouter, task_id: str, attempt: int, awaited: str) -> task_pb2.Task:
        """Wait through an attempt's router, and return the final record. Raises WaitCycle or TaskNotFound."""
        now_s = asyncio.get_running_loop().time()
        wait = _Wait(router, task_id, attempt, awaited, now_s, now_s + TICK_S, asyncio.timeout(None))
        self._waits.add(wait)
        if not self._is_watching:
            self._is_watching = True
            self.background.spawn(self._watch())
        try:
            async with wait.interrupt:
                task = await router.wait(awaited)
        except TimeoutError:
            if wait.cycle is None:
                raise
        finally:
            self._waits.remove(wait)
        if wait.cycle:
            await self._withdraw(wait, wait.cycle)
            raise WaitCycle(describe_cycle(wait.cycle))
        kind, _, members = task.error.partition(": ")
        if task.state == task_pb2.TASK_STATE_FAILED and kind == WaitCycle.__name__ and task_id in members:
            raise WaitCycle(members)  # A retry of this member would only keep its user's line blocked.
        return task

    def report(self, frame: dispatch_pb2.ExecutorFrame) -> None:
        """Add the waits to a frame if they have changed or the stream is new."""
        if self._is_report_due or frame.HasField("hello"):
            self._is_report_due = False
            frame.waits.SetInParent()
            attempts: dict[tuple[str, int], set[str]] = {}
            for wait in self._reported:
                attempts.setdefault((wait.task_id, wait.attempt), set()).add(wait.awaited)
            for (task_id, attempt), awaited in attempts.items():
                frame.waits.attempts.add(id=task_id, attempt=attempt, waits_for=sorted(awaited))

    async def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waits or self._reported:
            await asyncio.sleep(TICK_S)
            if self._waits != self._reported:
                self._reported, self._is_report_due = set(self._waits), True
                self._on_change()
            now_s = loop.time()
            if due := [wait for wait in self._waits if wait.check_at_s <= now_s]:
                for wait in due:
                    wait.check_at_s = now_s + min(now_s - wait.started_s, CHECK_S_MAX)
                self.background.spawn(self._check(due))  # A slow dispatcher must not delay the reports.
        self._is_watching = False

    async def _check(self, waits: list[_Wait]) -> None:
        router = waits[0].router  # Any attempt's grant can read the graph.
        graph = await explore(router.waits, (wait.awaited for wait in waits))
        with suppress(CycleError):
            TopologicalSorter({task_id: each.waits_for for task_id, each in graph.items()}).prepare()
            return
        cycles = {wait: cycle for wait in waits if (cycle := find_cycle(graph, wait.task_id, wait.awaited))}
        await asyncio.sleep(CONFIRM_S)
        again = await router.waits({each.id for cycle in cycles.values() for each in cycle})
        for wait, cycle in cycles.items():
            is_confirmed = all(
                (now := again.get(each.id)) and now.attempt == each.attempt and successor.id in now.waits_for
                for each, successor in zip(cycle, cycle[1:] + cycle[:1], strict=True)
            )
            if is_confirmed and wait in self._waits and wait.cycle is None and wait.attempt == cycle[0].attempt:
                wait.cycle = cycle
                wait.interrupt.reschedule(0)

    async def _withdraw(self, wait: _Wait, cycle: list[TaskWaits]) -> None:
        """Cancel the waiter's own child if it cannot start. Run later, it could build the same cycle again."""
        if _blocked(cycle[1:] + cycle) and cycle[1].parent_id == wait.task_id:
            with suppress(CoordinatorError):
                await wait.router.cancel(wait.awaited)
