"""Measure the share of time for which a process's event loop is busy or waiting for a core."""

from __future__ import annotations

import math
from copy import copy
from pathlib import Path
from typing import NamedTuple

import psutil

from coordinator.common.runtime.cgroups import read_text

SMOOTHING_S = 1.5
"""The time constant of the moving average."""


class LoopTimes(NamedTuple):
    """Three cumulative times, each a lower bound of the seconds for which an event loop could not take new work."""

    cpu_s: float
    """The CPU time of all threads of the process. Other threads count because they take the GIL from the event loop."""
    runnable_s: float
    """The main thread's time on a core or waiting for one. Only Linux counts that."""
    unanswered_s: float
    """The total time that pings have waited for an answer. Only this time shows a blocking call."""


def read_loop_times(process: psutil.Process, *, unanswered_s: float = 0.0) -> LoopTimes:
    """Return the cumulative times of a process whose main thread runs an event loop.

    Raises psutil.Error if the process is gone.
    """
    times = process.cpu_times()
    running_and_waiting_ns = read_text(Path(f"/proc/{process.pid}/schedstat")).split()[:2]
    runnable_s = sum(map(int, running_and_waiting_ns)) / 1e9
    return LoopTimes(cpu_s=times.user + times.system, runnable_s=runnable_s, unanswered_s=unanswered_s)


class LoopUse:
    """Moving averages of how busy one event loop is. No I/O."""

    def __init__(self, times: LoopTimes, now_s: float) -> None:
        self.busy_share = 0.0
        """The fraction of time, from 0 to 1, for which the event loop computes, is blocked or waits for a core."""
        self.cores = 0.0
        """The CPU time of the loop's process per second."""
        self.own_share = 0.0
        """The fraction of time for which the event loop computes or is blocked, without its waits for a core."""
        self._times = times
        self._measured_s = now_s

    def beside(self, other: LoopUse) -> LoopUse:
        """Return the use of two loops that the same work passes: the busier one's shares, and the cores of both."""
        both = copy(self)
        both.busy_share = max(self.busy_share, other.busy_share)
        both.own_share = max(self.own_share, other.own_share)
        both.cores = self.cores + other.cores
        return both

    def observe(self, times: LoopTimes, now_s: float) -> None:
        """Update the moving averages from a new reading of the cumulative times."""
        elapsed_s = now_s - self._measured_s
        if elapsed_s <= 0:
            return
        cpu_s = times.cpu_s - self._times.cpu_s
        runnable_s = max(cpu_s, times.runnable_s - self._times.runnable_s)
        busy_s = max(runnable_s, times.unanswered_s - self._times.unanswered_s)
        own_s = busy_s - (runnable_s - cpu_s)
        weight = 1 - math.exp(-elapsed_s / SMOOTHING_S)
        self.busy_share = min(1.0, self.busy_share + weight * (busy_s / elapsed_s - self.busy_share))
        self.own_share = min(1.0, self.own_share + weight * (own_s / elapsed_s - self.own_share))
        self.cores += weight * (cpu_s / elapsed_s - self.cores)
        self._times = times
        self._measured_s = now_s
