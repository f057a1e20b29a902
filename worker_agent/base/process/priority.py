"""The CPU scheduling priority of stateless workers, cron runs and handler processes.

One machine can run hundreds of them. At equal priority they would starve its masters and its workers with shards, and
then keep it saturated by reconnecting to them.

An instance that starts must not outrank those that serve, because its start takes the CPU time of hundreds of turns.
It is not put below them either, so that scaling out goes on while they are busy.

Outside a CPU cgroup, Linux divides its time among sessions first, whatever their processes' nice values. Each session
has a nice value of its own, called its autogroup's, which begins at 0.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

BACKGROUND_NICE = 10
"""A ninth of the normal share of CPU time. At 19 it is a seventieth, and a busy machine stalls a worker for a lease."""
GATEWAY_NICE = 2
"""Of a gateway's own process: below the worker's loop and the handlers of P0, and above the other handlers."""
HANDLER_NICE = 4
"""Of ordinary handler processes: two fifths of the normal share. At 10, other programs on the machine starve them."""
AUTOGROUP_RETRY_S = 0.1
"""Without privileges, Linux accepts one change of an autogroup in this time, for the whole machine."""


def lower_priority() -> None:
    """Raise the nice value of this process to `BACKGROUND_NICE`. Its later threads and children inherit that."""
    if sys.platform != "linux":  # On Windows, a lower priority class gets almost no time on a busy machine.
        return
    with suppress(OSError):
        for thread_id in map(int, os.listdir("/proc/self/task")):  # Linux has a nice value per thread.
            with suppress(OSError):
                nice = max(BACKGROUND_NICE, os.getpriority(os.PRIO_PROCESS, thread_id))
                os.setpriority(os.PRIO_PROCESS, thread_id, nice)


async def lower_own_session_until(ready: asyncio.Event) -> None:
    """Give a session that this process leads no more CPU time than a handler's, until `ready` is set.

    After that, the instance's event loop must go before its handlers again. A shared session is left alone.
    """
    if sys.platform != "linux" or os.getsid(0) != os.getpid():
        return
    with suppress(OSError):
        description = Path("/proc/self/autogroup").read_text()  # noqa: ASYNC240 - such as "/autogroup-51 nice 0".
        if description.endswith(" nice 0\n"):  # Otherwise the operator has chosen a value.
            await set_session_nice(os.getpid(), HANDLER_NICE)
            await ready.wait()
            await set_session_nice(os.getpid(), 0)


async def lower_session_priority(leader_id: int, nice: int = BACKGROUND_NICE) -> None:
    """Give `nice` to the session and the process group that a child leads. Cancel this when it exits."""
    if sys.platform != "linux":
        return
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, leader_id, max(nice, os.getpriority(os.PRIO_PGRP, leader_id)))
        await set_session_nice(leader_id, nice)


async def set_session_nice(leader_id: int, nice: int) -> None:
    """Set the nice value of a process's session. Unlike a process's, it can go back to 0. Cancel this when it exits."""
    if sys.platform != "linux":
        return
    with suppress(OSError):
        while True:
            with suppress(BlockingIOError):
                Path(f"/proc/{leader_id}/autogroup").write_text(str(nice))  # noqa: ASYNC240
                return
            await asyncio.sleep(AUTOGROUP_RETRY_S)
