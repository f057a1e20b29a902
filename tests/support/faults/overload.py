"""Make a cluster short of CPU, equally so on a machine of any size. Linux only."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

CORES = 2
BUSY_LOOPS = 8


def limit_cores() -> None:
    """Keep this process, and those that it starts from now on, to the same few cores."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])


@contextmanager
def busy_cores() -> Iterator[None]:
    """Compete for the cores that `limit_cores` has chosen."""
    loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(BUSY_LOOPS)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()
