"""Wake suspended tasks for reasons that lie outside their dispatcher: a child has finished, or is part of a cycle."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from coordinator.api.v1.task_pb2 import Task, TaskWaits
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.tasks.executor.cycles import explore, find_cycle

BATCH_S = 0.2
"""Waits that start together share a stream."""
BATCHES_SPARE = 50
"""With this many batches more than one per hundred parents, all waits start again, so that streams stay few."""
CYCLE_CHECK_S = 3.0
CYCLE_CHECK_TASKS = 100


class Children(Protocol):
    """The part of the router that follows other tasks."""

    async def wait(self, task_id: str) -> Task: ...

    async def waits(self, task_ids: Iterable[str]) -> dict[str, TaskWaits]: ...


class ChildWatch:
    """Follows the children of one dispatcher's suspended tasks. It has no timer while there are none."""

    def __init__(self, parents: Mapping[str, TaskWaits], router: Children, wake: Callable[[str], None]) -> None:
        """`parents` is the table's own index. `wake` is called with the id of a parent."""
        self._parents = parents
        self._router = router
        self._wake = wake
        self._changed: set[str] = set(parents)
        self._has_changed = asyncio.Event()
        self._waits: dict[str, list[asyncio.Task[None]]] = {}

    def update(self, task_ids: Iterable[str]) -> None:
        """Note tasks that have entered or left `parents`."""
        self._changed.update(task_ids)
        if self._changed:
            self._has_changed.set()

    async def run(self) -> None:
        """Watch until cancelled."""
        tasks, batches = BackgroundTasks(), 0
        checker: asyncio.Task[None] | None = None
        try:
            while True:
                if not self._changed:
                    self._has_changed.clear()
                    await self._has_changed.wait()
                await asyncio.sleep(BATCH_S)
                if (batches := batches + 1) > BATCHES_SPARE + len(self._parents) // 100:
                    batches = 0
                    self._changed.update(self._waits)
                for count in range(len(self._changed)):
                    for wait in self._waits.pop(task_id := self._changed.pop(), ()):
                        wait.cancel()
                    if parent := self._parents.get(task_id):
                        self._waits[task_id] = [tasks.spawn(self._follow(task_id, each)) for each in parent.waits_for]
                    if count % 500 == 499:
                        await asyncio.sleep(0)
                if checker is None or checker.done():
                    checker = tasks.spawn(self._check_cycles())
        finally:
            tasks.cancel()

    async def _follow(self, parent_id: str, child_id: str) -> None:
        with suppress(CoordinatorError):  # The parent gets the error when it asks again.
            await self._router.wait(child_id)
        self._wake(parent_id)

    async def _check_cycles(self) -> None:
        """Wake the parent whose wait must fail. Its executor then confirms the cycle as usual."""
        unchecked: list[str] = []
        while self._parents:
            await asyncio.sleep(CYCLE_CHECK_S)
            unchecked = unchecked or list(self._parents)
            page = [self._parents[each] for each in unchecked[-CYCLE_CHECK_TASKS:] if each in self._parents]
            del unchecked[-CYCLE_CHECK_TASKS:]
            graph = await explore(self._router.waits, (child for parent in page for child in parent.waits_for))
            for parent in page:
                if any(find_cycle(graph, parent.id, child) for child in parent.waits_for):
                    self._wake(parent.id)
