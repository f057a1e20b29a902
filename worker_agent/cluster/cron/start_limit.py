"""Limit how many runs compete with the daemons for a CPU: few start at once, and the others have a lower priority.

A confined run begins with about 50 ms of CPU time. When 64 began together on two cores, a master on the same machine
got too little of it to answer heartbeats for three seconds.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sized
from functools import cache

import psutil

from coordinator.common.runtime.cgroups import usable_cores
from worker_agent.common.process.cgroup_limits import read_limits
from worker_agent.common.process.priority import lower_session_priority

START_S_MAX = 0.5
"""A process counts as starting while it wants a CPU, for at most this long, so busy jobs cannot hold back others."""
POLL_S = 0.005


class StartLimit:
    """Call `wait` before each start and `add` after it, for one run at a time."""

    def __init__(self) -> None:
        self._starts_max = _cores()
        self._until_s: dict[int, float] = {}
        """By process id."""

    def add(self, process_id: int) -> None:
        """Count a new process."""
        if os.name == "posix":  # Windows reports a waiting process as running.
            self._until_s[process_id] = time.monotonic() + START_S_MAX

    async def wait(self) -> None:
        """Wait until another process may start. Always yields, so that not all start in one loop iteration."""
        await asyncio.sleep(0)
        while len(self._until_s) >= self._starts_max:
            now_s = time.monotonic()
            self._until_s = {each: end_s for each, end_s in self._until_s.items() if now_s < end_s and _is_busy(each)}
            if len(self._until_s) >= self._starts_max:
                await asyncio.sleep(POLL_S)


async def lower_priority_if_crowded(process_id: int, runs: Sized) -> None:
    """Lower a run's priority once it has started and there are more `runs` than CPUs. Cancel this when it exits."""
    while True:
        await asyncio.sleep(START_S_MAX)
        if len(runs) > _cores():
            break
    await lower_session_priority(process_id)


@cache
def _cores() -> int:
    return max(1, int(usable_cores(read_limits())))


def _is_busy(process_id: int) -> bool:
    try:
        return psutil.Process(process_id).status() in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
    except psutil.Error:
        return False
