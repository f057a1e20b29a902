"""Call application functions, which may be async or plain."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from coordinator.common.runtime.shielding import shield
from worker_agent.errors import Suspended, Throttled

# The pools' slots limit concurrency.
# A limit here could deadlock plain handlers that wait for their steps or children.
_THREADS = ThreadPoolExecutor(sys.maxsize, "handler")
_deputy: contextvars.ContextVar[tuple[object, object]] = contextvars.ContextVar("deputy", default=(None, None))
"""A pair from `act_for`: an asyncio task or thread, and the caller on whose behalf it runs."""


def current_caller() -> object:
    """Return the current asyncio task or thread, or the caller on whose behalf it runs (see `act_for`)."""
    deputy, caller = _deputy.get()
    running = _running()
    # A task or thread that the deputy starts inherits the variable, but acts for itself.
    return caller if deputy is running else running


def act_for(caller: object) -> None:
    """Count the calls of this asyncio task or thread as those of `caller`, which waits for it."""
    _deputy.set((_running(), caller))


def _running() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.current_thread()


def ignore_outcome(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a future that nobody awaits. Use it as a done callback."""
    if not future.cancelled():
        future.exception()


async def to_end[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion even if the caller is cancelled, and raise that cancellation only afterwards."""
    task = asyncio.create_task(work)
    cancellation = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation and not task.cancelled():
        raise cancellation from task.exception()
    return task.result()


async def invoke(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Await an async function, or run a plain one in a thread.

    A thread cannot be interrupted, so cancellation waits for it. This lets the executor detect a stuck handler.
    """
    try:
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs)
        call = partial(
            contextvars.copy_context().run, _call_plain, current_caller(), partial(function, *args, **kwargs)
        )
        thread = asyncio.get_running_loop().run_in_executor(_THREADS, call)
        try:
            result = await shield(thread)
        except asyncio.CancelledError:
            with contextlib.suppress(Exception, Throttled, Suspended):
                await thread
            raise
        return await result if inspect.isawaitable(result) else result
    except SystemExit as error:  # It would stop the event loop, and with it the other tasks.
        raise RuntimeError(f"the function called sys.exit({error.code!r})") from error
    except KeyboardInterrupt as error:  # So would this.
        raise RuntimeError("the function raised KeyboardInterrupt") from error


def _call_plain(caller: object, function: Callable[[], Any]) -> Any:
    act_for(caller)
    try:
        return function()
    except (StopIteration, GeneratorExit) as error:  # A future cannot pass these on to the code that awaits it.
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
