"""The threads that do a worker's storage I/O.

All copy work shares one thread: the GIL changes hands at every row, so parallel readers mostly block each other and the
event loop. That thread has a lower priority; otherwise, with few cores, event loops wait for a CPU twice as long as
they run. It does not get the lowest priority, because it may be preempted while holding the GIL.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, NamedTuple

STORE_THREADS = 8
COPIES_NICE = 10
"""Niceness of the copy thread, relative to the worker."""


def make_copies_pool() -> ThreadPoolExecutor:
    """Create the worker's single low-priority thread for shard copies."""
    return ThreadPoolExecutor(1, thread_name_prefix="copies", initializer=_lower_priority)


def _lower_priority() -> None:
    # On other systems, niceness applies to the whole process.
    if sys.platform == "linux":
        thread_id = threading.get_native_id()
        with suppress(OSError):  # A sandbox may forbid this, and a failing initializer would break the pool.
            os.setpriority(os.PRIO_PROCESS, thread_id, os.getpriority(os.PRIO_PROCESS, thread_id) + COPIES_NICE)


OnDone = Callable[[asyncio.Future[Any]], None]


class _Call(NamedTuple):
    future: asyncio.Future[Any]
    function: Callable[..., object]
    arguments: tuple[object, ...]
    on_done: OnDone | None


class SerialThread:
    """A thread that runs functions for an event loop, one at a time in FIFO order.

    Submitting a function takes a tenth of the Python calls that an executor needs.
    """

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._is_started = False

    def run(
        self, function: Callable[..., object], *arguments: object, on_done: OnDone | None = None
    ) -> asyncio.Future[Any]:
        """Call a function after the earlier ones, and return a future for its outcome.

        `on_done` gets that future an iteration of the loop sooner than a callback added to it would.
        """
        if not self._is_started:
            self._is_started = True
            self._thread.start()
        future = asyncio.get_running_loop().create_future()
        self._calls.put(_Call(future, function, arguments, on_done))
        return future

    def shutdown(self) -> None:
        """Wait for the calls so far, and stop the thread."""
        if self._is_started:
            self._calls.put(None)
            self._thread.join()

    def _serve(self) -> None:
        while call := self._calls.get():
            outcome: tuple[Callable[[Any], None], object]
            try:
                outcome = call.future.set_result, call.function(*call.arguments)
            except Exception as error:
                outcome = call.future.set_exception, error
            try:
                call.future.get_loop().call_soon_threadsafe(_resolve, call, *outcome)
            except RuntimeError:  # The loop has been closed.
                continue


def _resolve(call: _Call, setter: Callable[[Any], None], outcome: object) -> None:
    if call.future.cancelled():
        return
    setter(outcome)
    if call.on_done:
        call.on_done(call.future)


@dataclass(frozen=True, slots=True)
class Pools:
    """One executor per kind of work, so that no kind queues behind another."""

    commits: SerialThread = field(default_factory=lambda: SerialThread("commits"))
    """Writes the commit log."""
    stores: Executor = field(default_factory=lambda: ThreadPoolExecutor(STORE_THREADS, "store"))
    """Runs flushes and other operations on open stores."""
    openings: Executor = field(default_factory=lambda: ThreadPoolExecutor(STORE_THREADS, "openings"))
    """Opens, creates, splits and merges stores."""
    copies: Executor = field(default_factory=make_copies_pool)
    """Reads and merges copy chunks."""

    def shutdown(self) -> None:
        """Wait for running work and stop the threads."""
        for pool in (self.openings, self.copies, self.stores, self.commits):
            pool.shutdown()
