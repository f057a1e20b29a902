"""A dedicated thread pool for the agent's blocking calls.

Application code can fill the event loop's default pool. Urgent work, such as persisting an assignment, must not queue
behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

THREADS = 8

_pool = ThreadPoolExecutor(THREADS, thread_name_prefix="agent")


async def in_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `function` like `asyncio.to_thread`, but in the dedicated pool."""
    return await asyncio.get_running_loop().run_in_executor(_pool, partial(function, *args, **kwargs))
