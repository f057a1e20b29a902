"""The garbage collection policy of masters, workers and handler processes.

A collection stops every thread, for a time that is proportional to the objects that it visits. So:

1. What is imported at the start is frozen, and no collection visits it.
2. Python collects only young objects, a few thousand at a time.
3. A full collection runs when memory has grown by half, or when the process is quiet after much work.

Code that runs for every request should leave no reference cycles. Then a steady load needs no full collection.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from types import MethodType
from typing import NamedTuple

import psutil

from coordinator.common.runtime.ticks import next_tick

YOUNG_OBJECTS = 2_000
"""Allocations between young collections. With 10,000, an overloaded worker paused for 100 to 360 ms."""
YOUNG_COLLECTIONS = 2
"""Young collections between those of the middle generation, which frees the cycles of calls that were in flight."""
NEVER = 1 << 30
CHECK_INTERVAL_S = 5.0
"""A check takes under 1 ms with five million objects."""
GROWTH_MAX = 1.5
GROWTH_WITHOUT_PAUSE_MAX = 4.0
"""The limit while a pause would do harm. A leader's full collection can take as long as an election timeout."""
QUIET_CPU_SHARE = 0.1
WORK_CPU_S = 30.0
"""The CPU time that a process must use before a quiet moment is worth a pause. A light load needs over five minutes."""
TRIM_INTERVAL_S = 20.0
"""Trimming takes 1 to 10 ms."""


_IS_INCREMENTAL = sys.version_info < (3, 14, 5)
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


class _Usage(NamedTuple):
    blocks: int
    """Python's small allocations. Resident memory is no measure of them: it stays high once they are freed."""
    resident_bytes: int
    """This shows a few cycles that hold large buffers."""
    cpu_s: float


def shorten_collections() -> None:
    """Limit Python's own collections to young objects. Run `collect_when_due` for the rest."""
    if _IS_INCREMENTAL:
        # These versions have no middle generation. The lower this threshold, the more old objects they visit each time.
        gc.set_threshold(YOUNG_OBJECTS, NEVER)
    else:
        gc.set_threshold(YOUNG_OBJECTS, YOUNG_COLLECTIONS, NEVER)


async def collect_when_due(may_pause: Callable[[], bool] = lambda: True) -> None:
    """Run the full collections until cancelled.

    Args:
        may_pause: Returns False while a pause would do harm, however little CPU time the process uses.
    """
    after_collection = _measure()
    while True:
        cpu_before_s = time.process_time()
        await next_tick(CHECK_INTERVAL_S)
        now = _measure()

        growth_max = GROWTH_MAX if may_pause() else GROWTH_WITHOUT_PAUSE_MAX
        has_more_objects = now.blocks > growth_max * after_collection.blocks
        has_more_bytes = now.resident_bytes > growth_max * after_collection.resident_bytes
        is_quiet = now.cpu_s - cpu_before_s < QUIET_CPU_SHARE * CHECK_INTERVAL_S and may_pause()
        has_worked = now.cpu_s - after_collection.cpu_s > WORK_CPU_S
        if has_more_objects or has_more_bytes or (is_quiet and has_worked):
            gc.collect()
            _trim()  # Otherwise the freed memory would count as live, and each limit would be higher than the last.
            after_collection = _measure()


def _measure() -> _Usage:
    resident_bytes = 0
    with suppress(OSError, psutil.Error):  # An overloaded process may have no file descriptor left.
        resident_bytes = psutil.Process().memory_info().rss
    return _Usage(blocks=sys.getallocatedblocks(), resident_bytes=resident_bytes, cpu_s=time.process_time())


def weakly[**P, R](method: Callable[P, R]) -> Callable[P, R | None]:
    """Wrap a bound method so that it does not keep its object alive. Once that is gone, a call does nothing.

    An object that gives its own method to one of its parts would otherwise form a reference cycle.
    """
    assert isinstance(method, MethodType)
    function: Callable[..., R] = method.__func__
    reference = weakref.ref(method.__self__)

    def call(*args: P.args, **kwargs: P.kwargs) -> R | None:
        owner = reference()
        return None if owner is None else function(owner, *args, **kwargs)

    return call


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
    while _malloc_trim is not None:
        await next_tick(TRIM_INTERVAL_S)
        await asyncio.to_thread(_trim)


def _trim() -> None:
    if _malloc_trim is not None:
        _malloc_trim(ctypes.c_size_t(0))
