"""Count the iterations of a worker's event loop, which a busy worker makes slowly.

Each iteration is held up until all other threads of the test's processes sleep. They have then answered whatever they
can, however long they had to wait for a core or the disk. So the count does not depend on the machine's load.
"""

import asyncio
import mmap
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil

POLL_S = 0.004
QUIET_POLLS = 3
"""A single look could miss work that moves from one thread to another, or that waits for a short timer."""
PASS_S_MAX = 1.0
"""A process that is busy with something else must not cost the worker its session."""


def count_on_signal(path: str, test_process_id: int) -> None:
    """From SIGUSR2 on, slow down the main thread's loop, and count its iterations in a file."""
    Path(path).write_bytes(bytes(8))
    with Path(path).open("r+b") as file:
        count = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

    def hold_up(process_ids: list[int]) -> None:
        _wait_until_quiet(process_ids)
        count[0] += 1
        asyncio.get_running_loop().call_soon(hold_up, process_ids)

    def begin() -> None:
        children = psutil.Process(test_process_id).children(recursive=True)
        hold_up([test_process_id, *(each.pid for each in children)])

    signal.signal(signal.SIGUSR2, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(begin))


def _wait_until_quiet(process_ids: list[int]) -> None:
    until_s = time.monotonic() + PASS_S_MAX
    quiet_polls = 0
    while quiet_polls < QUIET_POLLS and time.monotonic() < until_s:
        time.sleep(POLL_S)
        quiet_polls = 0 if any(map(_is_busy, process_ids)) else quiet_polls + 1


def _is_busy(process_id: int) -> bool:
    """Return whether a process has another thread than this one that runs, or waits for a core or the disk."""
    with suppress(OSError):  # The process or the thread has ended.
        for thread in Path(f"/proc/{process_id}/task").iterdir():
            state = (thread / "stat").read_text().rpartition(") ")[2][0]
            if state in "RD" and int(thread.name) != threading.get_native_id():
                return True
    return False


def read_passes(path: Path) -> int:
    return int.from_bytes(path.read_bytes(), sys.byteorder)
