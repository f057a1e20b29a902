"""Run file work so that it has ended before its copy is given back, however often the caller is cancelled.

Otherwise a thread could use a descriptor whose number now belongs to another user's directory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from worker_agent.runtime.invoke import invoke

T = TypeVar("T")


async def to_end(work: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine, and raise a cancellation only after it has ended."""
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


async def in_own_thread(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function in a pool without a limit, so that no user waits behind another's large workspace."""
    return await to_end(invoke(function, *args))
