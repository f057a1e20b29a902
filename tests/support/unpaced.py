"""Make a worker count the work that it charges to users, and never make them wait for it."""

import mmap
import sys
from pathlib import Path

from worker_agent.tasks.gateway import rate_limit

_FILE = "charged_us"


def count_charges_in(directory: str) -> None:
    """Add up this process's charges in a file that `read_charged_s` finds."""
    path = Path(directory, _FILE)
    path.write_bytes(bytes(8))
    with path.open("r+b") as file:
        total_us = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

    def charge(self: rate_limit.WorkPacer, user: str, work_s: float, now_s: float) -> float:
        total_us[0] += round(work_s * 1e6)
        return 0.0

    rate_limit.WorkPacer.charge = charge  # type: ignore[method-assign]
    rate_limit.BURST_REQUESTS = sys.maxsize


def read_charged_s(directory: Path) -> float:
    """Return the sum of all charges so far."""
    return int.from_bytes((directory / _FILE).read_bytes(), sys.byteorder) / 1e6
