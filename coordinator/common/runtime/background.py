"""Keep references to an object's background asyncio tasks, because the event loop holds only weak ones."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack
from contextvars import Context
from typing import Any

_log = logging.getLogger(__name__)


def ignore_error(name: str, error: BaseException) -> None:
    """Do nothing. Pass this as `on_error` if a failure is reported elsewhere or does not matter."""


def start_eagerly[T](work: Coroutine[Any, Any, T], *, context: Context | None = None) -> asyncio.Task[T]:
    """Run a coroutine until it first waits, and return its task, which may be done. That saves a pass through the loop.

    This avoids `create_task`, because a user's task factory or older uvloop may not accept `eager_start`.
    """
    return asyncio.Task(work, loop=asyncio.get_running_loop(), context=context, eager_start=True)


class BackgroundTasks:
    """The unfinished tasks of one owner. They are iterated and cancelled in start order, so simulations repeat.

    Args:
        on_error: Receives the name and exception of a task that failed. Without it, asyncio logs any exception that
            nobody retrieves.
    """

    def __init__(self, on_error: Callable[[str, BaseException], None] | None = None) -> None:
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn[T](
        self, work: Coroutine[Any, Any, T], name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        """Start a task and keep it until it ends."""
        self.add(task := asyncio.create_task(work, name=name, context=context))
        return task

    def add(self, task: asyncio.Task[Any]) -> None:
        """Keep a task that was started elsewhere until it ends."""
        self._tasks[task] = None
        task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        """Cancel the tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def wait(self) -> None:
        """Wait for the tasks started so far. Their exceptions are not raised."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def close(self) -> None:
        """Cancel the tasks and wait for them."""
        self.cancel()
        await self.wait()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if self._on_error is not None and not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(task.get_name(), error)


def run_in_background(stack: AsyncExitStack, *coroutines: Coroutine[Any, Any, None]) -> None:
    """Run coroutines as tasks until `stack` closes, and log those that fail."""
    tasks = BackgroundTasks(lambda _, error: _log.error("background task failed", exc_info=error))
    for coroutine in coroutines:
        tasks.spawn(coroutine)
    stack.push_async_callback(tasks.close)
