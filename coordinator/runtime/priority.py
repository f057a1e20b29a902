"""CPU scheduling priority."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

import psutil


def lower_cpu_priority(nice: int) -> None:
    """Raise the nice value of this process and its descendants to at least `nice`. Later children inherit it.

    Does nothing outside Linux. On Windows, a lower priority class gets almost no time on a busy machine.
    """
    if sys.platform != "linux":
        return
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            for thread in process.threads():  # Linux has a nice value per thread.
                with suppress(OSError):
                    os.setpriority(os.PRIO_PROCESS, thread.id, max(nice, os.getpriority(os.PRIO_PROCESS, thread.id)))
