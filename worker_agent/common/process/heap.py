"""Return freed memory to the operating system.

glibc only shrinks a heap from its end, and each thread has its own. After a burst of writes or a shard copy, a worker
would keep tens of MiB that it no longer uses.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys

from coordinator.common.runtime.ticks import next_tick

INTERVAL_S = 20.0
"""Trimming takes 1 to 10 ms."""


async def trim_periodically() -> None:
    """Trim the heaps until cancelled. Return at once if the C library cannot."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    while trim is not None:
        await next_tick(INTERVAL_S)
        await asyncio.to_thread(trim, ctypes.c_size_t(0))
