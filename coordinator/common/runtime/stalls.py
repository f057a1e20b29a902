"""Log event loop stalls with their cause.

A stall delays heartbeats, so it can trigger an election or a failover. The warning divides the time among this
process's own work, the disk and waiting. A watchdog thread samples the loop's stack during the stall to name the code.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from coordinator.common.runtime.ticks import until_tick_s

FRAMES_SHOWN = 5

_log = logging.getLogger(__name__)


class _Times(NamedTuple):
    elapsed_s: float
    loop_cpu_s: float
    process_cpu_s: float
    gc_s: float
    sync_s: float


class StallMonitor:
    """A context manager that warns whenever a timer of the running loop is at least `threshold_s` late.

    The timer's period is also `threshold_s`, so a stall of twice that length is always reported.
    `sync_s` returns the total time that the loop's own thread has spent in fsync.
    """

    def __init__(self, threshold_s: float, sync_s: Callable[[], float] = float) -> None:
        self._threshold_s = threshold_s
        self._delay_s = threshold_s
        self._sync_s = sync_s
        self._gc_s = 0.0
        self._gc_started_s = 0.0
        self._last_tick = self._read_times()
        self._stack = ""
        self._stopped = threading.Event()
        self._timer: asyncio.TimerHandle

    def __enter__(self) -> None:
        gc.callbacks.append(self._on_collection)
        self._tick()
        threading.Thread(target=self._watch, args=(threading.get_ident(),), name="stalls", daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._timer.cancel()
        gc.callbacks.remove(self._on_collection)

    def _read_times(self) -> _Times:
        return _Times(time.monotonic(), time.thread_time(), time.process_time(), self._gc_s, self._sync_s())

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._gc_started_s = time.thread_time()
        else:
            self._gc_s += time.thread_time() - self._gc_started_s

    def _tick(self) -> None:
        before, self._last_tick = self._last_tick, self._read_times()
        stack, self._stack = self._stack, ""
        waited_s, self._delay_s = self._delay_s, until_tick_s(self._threshold_s)
        self._timer = asyncio.get_running_loop().call_later(self._delay_s, self._tick)
        if self._last_tick.elapsed_s - before.elapsed_s >= waited_s + self._threshold_s:
            spent = _Times(*(max(0.0, end - start) for start, end in zip(before, self._last_tick, strict=True)))
            _log.warning("event loop stalled for %s%s", _describe(spent), f"; it was in {stack}" if stack else "")

    def _watch(self, loop_thread: int) -> None:
        wait_s = self._threshold_s
        while not self._stopped.wait(wait_s):
            wait_s = self._last_tick.elapsed_s + self._delay_s + 0.75 * self._threshold_s - time.monotonic()
            if wait_s <= 0:
                # The first sample counts. A later one can fall between the end of the stall and the late timer.
                self._stack = self._stack or _stack_of(loop_thread)
                wait_s = self._threshold_s


def _describe(spent: _Times) -> str:
    causes = {
        "running code": spent.loop_cpu_s - spent.gc_s,
        "collecting garbage": spent.gc_s,
        "in fsync": spent.sync_s,
        "of CPU time in other threads": spent.process_cpu_s - spent.loop_cpu_s,
        "waiting for a CPU or a blocking call": spent.elapsed_s - spent.process_cpu_s - spent.sync_s,
    }
    largest_first = sorted(causes.items(), key=lambda cause: -cause[1])
    shares = ", ".join(f"{seconds:.2f} s {cause}" for cause, seconds in largest_first if seconds >= 0.005)
    return f"{spent.elapsed_s:.2f} s: {shares}"


def _stack_of(thread: int) -> str:
    """Return a thread's innermost calls, or an empty string if its event loop is between callbacks."""
    calls = []
    for frame, line in islice(traceback.walk_stack(sys._current_frames().get(thread)), FRAMES_SHOWN):
        module = frame.f_globals.get("__name__")
        if module in ("asyncio.runners", "asyncio.events", "selectors"):
            break
        if module != __name__:
            calls.append(f"{module}.{frame.f_code.co_name}:{line}")
    return " < ".join(calls)
