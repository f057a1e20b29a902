"""Track the asyncio tasks and threads (*branches*) of one attempt, so that the attempt can stop them.

The invariant: every `ctx` call that can wait for long does so in `Branches.block`. So an attempt that is suspended or
paused can *unwind* its handler at once, wherever it waits.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any

import msgspec

from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.unawaited import unstarted_calls

started_tasks: ContextVar[set[asyncio.Task[Any]] | None] = ContextVar("started_tasks", default=None)
"""Collects the asyncio tasks that a handler starts. It is None in a step, where a client may start a shared one."""
attempt_tasks: ContextVar[set[asyncio.Task[Any]] | None] = ContextVar("attempt_tasks", default=None)
"""Collects the asyncio tasks that an attempt starts. Unlike `started_tasks`, it includes those started in steps."""


def create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create an asyncio task, and add it to `started_tasks` and `attempt_tasks` unless it has a context of its own."""
    task = asyncio.Task(coroutine, loop=loop, **options)
    if options.get("context") is None:
        for tasks in (started_tasks.get(), attempt_tasks.get()):
            if tasks is not None:
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        unstarted = unstarted_calls.get()
        if unstarted and unstarted.origins:  # The task may have been given one, as in `limited(ctx.step(...))`.
            task.add_done_callback(unstarted.excuse_if_cancelled)
    return task


class _Blocked(msgspec.Struct):
    """One `ctx` call that is waiting in `Branches.block`: which asyncio task awaits it, and who made it.

    The two differ if the call was delegated, as when a thread has an asyncio task run it on the event loop.
    """

    task: object
    """The asyncio task that runs the call."""
    caller: object
    """The asyncio task or thread on whose behalf it runs."""


class Branches:
    """Tracks the asyncio tasks and threads of one attempt, and can interrupt their blocked `ctx` calls.

    Create it in the handler's asyncio task.
    """

    def __init__(self) -> None:
        self.root: Any = asyncio.current_task()
        """The handler's own asyncio task."""
        self.tasks: set[asyncio.Task[Any]] = set()
        """The unfinished asyncio tasks that the handler has started outside steps."""
        self._blocked: dict[asyncio.Future[Any], _Blocked] = {}
        self._unwound_by: BaseException | None = None
        self._has_cancelled_root = False

    async def block[T](self, future: asyncio.Future[T]) -> T:
        """Await a future in such a way that `unwind` or `release` can interrupt the wait."""
        if self._unwound_by:
            raise self._unwound_by
        self._blocked[future] = _Blocked(task=asyncio.current_task(), caller=current_caller())
        try:
            return await future
        finally:
            del self._blocked[future]

    def unwind(self, error: BaseException) -> None:
        """Raise an error in the handler if it is blocked in `ctx`, and otherwise cancel it."""
        if self._unwound_by:
            return
        self._unwound_by = error
        has_reached_root = False
        for future, blocked in self._blocked.items():
            # Raise the error in threads, which cannot be cancelled, and in the handler's own task, which should not
            # mistake it for a cancellation. `release` cancels the other branches.
            acts_for_another = blocked.task is not blocked.caller
            if (acts_for_another or blocked.task is self.root) and not future.done():
                future.set_exception(error)
                if blocked.caller is self.root:
                    has_reached_root = True
        self.release()
        if not has_reached_root:
            self._has_cancelled_root = True
            self.root.cancel()

    def raise_if_unwound(self) -> None:
        """Raise the error that was passed to `unwind`, if that was called. Call this in the handler's asyncio task."""
        if self._unwound_by:
            if self._has_cancelled_root:
                self.root.uncancel()
            raise self._unwound_by

    def release(self) -> None:
        """Cancel every future that is being awaited in `block`."""
        for future in self._blocked:
            future.cancel()

    def close(self) -> None:
        """Cancel the handler's unfinished asyncio tasks if `unwind` has stopped it.

        The next attempt starts them again.
        """
        if self._unwound_by:
            for task in self.tasks:
                task.cancel()
