"""The CPU scheduling priority of stateless workers, cron runs and handler processes.

One machine can run hundreds of them. At equal priority they would starve its masters and its workers with shards, and
then keep it saturated by reconnecting to them.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

import psutil

BACKGROUND_NICE = 10
"""A ninth of the normal share of CPU time. At 19 it is a seventieth, and a busy machine stalls a worker for a lease."""
HANDLER_NICE = 4
"""Of ordinary handler processes: two fifths of the normal share. At 10, other programs on the machine starve them."""
AUTOGROUP_RETRY_S = 0.1
"""Without privileges, Linux accepts one change of an autogroup in this time, for the whole machine."""


def lower_priority() -> None:
    """Raise the nice value of this process and its descendants to `BACKGROUND_NICE`. Later children inherit it."""
    if sys.platform != "linux":  # On Windows, a lower priority class gets almost no time on a busy machine.
        return
    own = psutil.Process()
    # tree.py would miss a child that is just being started. This scan happens only once.
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            for thread in process.threads():  # Linux has a nice value per thread.
                with suppress(OSError):
                    nice = max(BACKGROUND_NICE, os.getpriority(os.PRIO_PROCESS, thread.id))
                    os.setpriority(os.PRIO_PROCESS, thread.id, nice)


async def lower_session_priority(leader_id: int, nice: int = BACKGROUND_NICE) -> None:
    """Give `nice` to the session and the process group that a child leads. Cancel this when it exits."""
    if sys.platform != "linux":
        return
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, leader_id, max(nice, os.getpriority(os.PRIO_PGRP, leader_id)))
        # Outside a CPU cgroup, Linux divides its time among sessions first, whatever their processes' nice values.
        while True:
            with suppress(BlockingIOError):
                Path(f"/proc/{leader_id}/autogroup").write_text(str(nice))  # noqa: ASYNC240
                return
            await asyncio.sleep(AUTOGROUP_RETRY_S)
