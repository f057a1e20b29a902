"""Limit how many runs compete with the daemons for a CPU: few start at once, and the others have a lower priority.

A confined run begins with about 50 ms of CPU time. When 64 began together on two cores, a master on the same machine
got too little of it to answer heartbeats for three seconds.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sized
from dataclasses import dataclass
from functools import cache

import psutil

from coordinator.common.runtime.cgroups import usable_cores
from worker_agent.base.process.cgroup_limits import read_limits
from worker_agent.base.process.priority import lower_session_priority
from worker_agent.cluster.cron.hold import Hold

START_S_MAX = 0.5
"""A program counts as starting while it wants a CPU, for at most this long, so busy jobs cannot hold back others."""
POLL_S = 0.005


@dataclass(frozen=True, slots=True)
class _Start:
    process_id: int
    hold: Hold | None
    until_s: float

    def is_in_progress(self) -> bool:
        """Return whether the process still competes for a CPU to get started."""
        try:
            status = psutil.Process(self.process_id).status()
        except psutil.Error:
            return False
        if time.monotonic() < self.until_s:
            return status in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
        # The setup is a fixed amount of work. If it is slow, the machine is short of CPU, and more would make it worse.
        return status == psutil.STATUS_RUNNING and self.hold is not None and self.hold.is_before_program()


class StartLimit:
    """Lets as many processes start at once as there are CPUs. Hold `turn` from `wait` until `add`."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self._starts_max = _cores()
        self._starts: list[_Start] = []

    def add(self, process_id: int, hold: Hold | None = None) -> None:
        """Count a new process."""
        if os.name == "posix":  # Windows reports a waiting process as running.
            self._starts.append(_Start(process_id, hold, until_s=time.monotonic() + START_S_MAX))

    async def wait(self) -> None:
        """Wait until another process may start. Always yields, so that not all start in one loop iteration."""
        await asyncio.sleep(0)
        while len(self._starts) >= self._starts_max:
            self._starts = [start for start in self._starts if start.is_in_progress()]
            if len(self._starts) >= self._starts_max:
                await asyncio.sleep(POLL_S)


async def lower_priority_if_crowded(process_id: int, runs: Sized, *, is_backlog: bool) -> None:
    """Lower a run's priority when there are more `runs` than CPUs. Cancel this when it exits.

    A run is given time to start first, except in a backlog, where starts alone keep every CPU busy.
    """
    if not is_backlog:
        await asyncio.sleep(START_S_MAX)
    while len(runs) <= _cores():  # noqa: ASYNC110
        await asyncio.sleep(START_S_MAX)
    await lower_session_priority(process_id)


@cache
def _cores() -> int:
    return max(1, int(usable_cores(read_limits())))
