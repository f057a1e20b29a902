"""The threads that do a worker's storage I/O.

All copy work shares one thread: the GIL changes hands at every row, so parallel readers mostly block each other and the
event loop. That thread has a lower priority; otherwise, with few cores, event loops wait for a CPU twice as long as
they run. It does not get the lowest priority, because it may be preempted while holding the GIL.
"""

from __future__ import annotations

import os
import sys
import threading
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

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


@dataclass(frozen=True, slots=True)
class Pools:
    """One executor per kind of work, so that no kind queues behind another."""

    commits: Executor = field(default_factory=lambda: ThreadPoolExecutor(1, "commits"))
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
