"""The CPU scheduling priority of stateless workers.

One machine can run hundreds of them. At equal priority they would starve its masters and its workers with shards, and
then keep it saturated by reconnecting to them.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress

import psutil

from coordinator.common.runtime.ticks import next_tick

BACKGROUND_NICE = 10
OVERLOADED_NICE = 19
LOAD_PER_CPU_MAX = 10
"""Ten runnable threads at nice 10 get as much CPU time as one at normal priority."""
CHECK_INTERVAL_S = 5.0

_log = logging.getLogger(__name__)


async def yield_cpu() -> None:
    """Lower this process's priority, and lower it to the minimum once the machine is overloaded.

    The minimum is a last resort, because any busy process then starves this one, and only root could undo it.
    """
    if sys.platform != "linux":  # On Windows, a lower priority class gets almost no time on a busy machine.
        return
    _lower_priority(BACKGROUND_NICE)
    while (load := os.getloadavg()[0]) <= LOAD_PER_CPU_MAX * (os.cpu_count() or 1):
        await next_tick(CHECK_INTERVAL_S)
    _log.warning("the load average is %.0f; running at nice %d until restarted", load, OVERLOADED_NICE)
    _lower_priority(OVERLOADED_NICE)


def _lower_priority(nice: int) -> None:
    """Raise the nice value of this process and its descendants to at least `nice`. Later children inherit it."""
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            for thread in process.threads():  # Linux has a nice value per thread.
                with suppress(OSError):
                    os.setpriority(os.PRIO_PROCESS, thread.id, max(nice, os.getpriority(os.PRIO_PROCESS, thread.id)))
