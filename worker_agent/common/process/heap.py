"""Spare the garbage collector the imports, and return freed memory to the operating system."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

from coordinator.common.runtime.ticks import next_tick

INTERVAL_S = 20.0
"""Trimming takes 1 to 10 ms."""


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Pause the collector for imports, and then exempt all existing objects from it for good.

    Imports leave almost no garbage, and looking for it takes a tenth of their time.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # Otherwise the next collection would do the work that was saved.
        if was_enabled:
            gc.enable()


async def import_in_thread(module: str) -> None:
    """Import a module while the event loop goes on."""
    if module not in sys.modules:
        with without_garbage_collection():
            await asyncio.to_thread(import_module, module)


async def trim_periodically() -> None:
    """Trim the heaps until cancelled. Return at once if the C library cannot.

    glibc only shrinks a heap from its end, and each thread has its own. After a burst of writes or a shard copy, a
    worker would keep tens of MiB that it no longer uses.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    while trim is not None:
        await next_tick(INTERVAL_S)
        await asyncio.to_thread(trim, ctypes.c_size_t(0))
