"""Run a worker that notes the longest stall of its event loop. Usage: FILE [OPTIONS OF worker-agent].

A timer ticks on the loop. A stall is the time between two ticks, but no more than the CPU time that the process has
used meanwhile. So a thread that holds the GIL counts, and a wait for a core or for the disk does not.
The value is in a mapped file, so reading it costs the worker nothing.
"""

from __future__ import annotations

import asyncio
import mmap
import sys
import time
from pathlib import Path

from coordinator.common.runtime.entry_point import new_event_loop
from worker_agent.daemon import main as daemon

TICK_S = 0.01
"""A stall reads up to this much too long."""
DOUBLE_BYTES = 8


class LongestStall:
    """A number of seconds that the worker raises, and that the benchmark takes."""

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(DOUBLE_BYTES)
            self._shared = memoryview(mmap.mmap(file.fileno(), DOUBLE_BYTES)).cast("d")

    def take_s(self) -> float:
        """Return the longest stall since the last call."""
        longest_s = self._shared[0]
        self._shared[0] = 0.0
        return longest_s

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Note the stalls of a loop from now on."""
        begun_s = time.monotonic()
        begun_cpu_s = time.process_time()

        def tick() -> None:
            stall_s = min(time.monotonic() - begun_s, time.process_time() - begun_cpu_s)
            if stall_s > self._shared[0]:
                self._shared[0] = stall_s
            self.watch(loop)

        loop.call_later(TICK_S, tick)


def _new_watched_loop() -> asyncio.AbstractEventLoop:
    loop = new_event_loop()
    loop.call_soon(LongestStall(Path(sys.argv[1])).watch, loop)
    return loop


if __name__ == "__main__":
    vars(daemon)["new_event_loop"] = _new_watched_loop
    daemon.main(sys.argv[2:])
