"""Count the calls of Python functions. Unlike times, counts do not depend on the machine's speed."""

import mmap
import os
import sys
import threading
from pathlib import Path
from typing import Any


class CallCounter:
    """A function for `sys.setprofile` that counts in 8 bytes. Resuming a coroutine counts as a call."""

    def __init__(self, memory: Any) -> None:
        self.count = memoryview(memory).cast("q")

    def __call__(self, frame: object, event: str, argument: object) -> None:
        if event == "call":
            self.count[0] += 1


def count_in(directory: str) -> None:
    """Count the calls in all threads of this process, in a file that `read_counts` finds."""
    (path := Path(directory, f"{os.getpid()}.calls")).write_bytes(bytes(8))
    with path.open("r+b") as file:
        counter = CallCounter(mmap.mmap(file.fileno(), 8))
    threading.setprofile(counter)
    sys.setprofile(counter)


def read_counts(directory: Path) -> int:
    """Return the sum over all processes."""
    return sum(int.from_bytes(each.read_bytes(), sys.byteorder) for each in directory.glob("*.calls"))
