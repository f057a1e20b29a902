"""The CPU scheduling priority of stateless workers.

One machine can run hundreds of them. At equal priority they would starve its masters and its workers with shards, and
then keep it saturated by reconnecting to them.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress

import psutil

BACKGROUND_NICE = 10
"""A ninth of the normal share of CPU time. At 19 it is a seventieth, and a busy machine stalls a worker for a lease."""


def lower_priority() -> None:
    """Raise the nice value of this process and its descendants to `BACKGROUND_NICE`. Later children inherit it."""
    if sys.platform != "linux":  # On Windows, a lower priority class gets almost no time on a busy machine.
        return
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            for thread in process.threads():  # Linux has a nice value per thread.
                with suppress(OSError):
                    nice = max(BACKGROUND_NICE, os.getpriority(os.PRIO_PROCESS, thread.id))
                    os.setpriority(os.PRIO_PROCESS, thread.id, nice)
