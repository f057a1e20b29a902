"""The bridge from a plain handler's thread to the event loop. Every blocking form of `ctx` is built on it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from functools import wraps
from typing import Any, Concatenate

from worker_agent.runtime.invoke import act_for, current_caller

blocked_thread: ContextVar[int | None] = ContextVar("blocked_thread", default=None)
"""The id of the thread that is blocked on the current `ctx` call, so that an error can name the calling source line."""


class BlockingView[Target]:
    """The blocking form of an async object. Call its methods from any thread but the event loop's."""

    def __init__(self, target: Target, loop: asyncio.AbstractEventLoop) -> None:
        self._target = target
        self._loop = loop

    def _wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop, with this thread's context variables, and return its result."""
        blocked_thread.set(threading.get_ident())
        return asyncio.run_coroutine_threadsafe(run_for(current_caller(), call), self._loop).result()


async def run_for[T](caller: object, call: Awaitable[T]) -> T:
    """Await a call in an asyncio task that acts for another caller."""
    act_for(caller)
    return await call


def blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Turn an async method of the target into a method of its `BlockingView`."""

    @wraps(method)
    def call(self: BlockingView[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._wait(method(self._target, *args, **kwargs))

    return call
