"""Call application functions, which may be async or plain."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

# Slots limit concurrency. A thread limit could deadlock plain handlers that wait for their steps or children.
_THREADS = ThreadPoolExecutor(sys.maxsize, "handler")


async def invoke(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Await an async function, or run a plain one in a thread.

    A thread cannot be interrupted, so cancellation waits for it. This lets the executor detect a stuck handler.
    """
    try:
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs)
        call = partial(contextvars.copy_context().run, _call_plain, partial(function, *args, **kwargs))
        thread = asyncio.get_running_loop().run_in_executor(_THREADS, call)
        try:
            result = await asyncio.shield(thread)
        except asyncio.CancelledError:
            with contextlib.suppress(Exception):
                await thread
            raise
        return await result if inspect.isawaitable(result) else result
    except SystemExit as error:  # It would stop the event loop, and with it the other tasks.
        raise RuntimeError(f"the function called sys.exit({error.code!r})") from error


def _call_plain(function: Callable[[], Any]) -> Any:
    try:
        return function()
    except (StopIteration, GeneratorExit) as error:  # A future cannot pass these on to the code that awaits it.
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
