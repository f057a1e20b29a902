"""Count the iterations of a worker's event loop, which a busy worker makes slowly."""

import asyncio
import mmap
import signal
import sys
import time
from pathlib import Path

PASS_S = 0.05
"""Each iteration is held up for this long, so that other processes and the disk have answered by the next one."""


def count_on_signal(path: str) -> None:
    """From SIGUSR2 on, slow down the main thread's loop, and count its iterations in a file."""
    Path(path).write_bytes(bytes(8))
    with Path(path).open("r+b") as file:
        count = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

    def hold_up() -> None:
        time.sleep(PASS_S)
        count[0] += 1
        asyncio.get_running_loop().call_soon(hold_up)

    signal.signal(signal.SIGUSR2, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(hold_up))


def read_passes(path: Path) -> int:
    return int.from_bytes(path.read_bytes(), sys.byteorder)
