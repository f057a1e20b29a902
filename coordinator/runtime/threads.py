"""Threads for what blocks in the agent itself.

An application's own calls (`asyncio.to_thread`) share the event loop's few default threads, first come, first served.
An assignment that is to be written down would wait behind all of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

THREADS = 8
Given = ParamSpec("Given")
Result = TypeVar("Result")

_pool = ThreadPoolExecutor(THREADS, thread_name_prefix="agent")


async def in_thread(function: Callable[Given, Result], *arguments: Given.args, **named: Given.kwargs) -> Result:
    """As `asyncio.to_thread`, among the agent's own calls only."""
    return await asyncio.get_running_loop().run_in_executor(_pool, partial(function, *arguments, **named))
