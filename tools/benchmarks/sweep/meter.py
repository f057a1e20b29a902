"""Measure the CPU time that a piece of work costs its caller and the cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import psutil

from tools.benchmarks.sweep.watched_worker import LongestStall

QUIET_S = 0.04
QUIET_CORES = 0.15
"""The cluster is quiet once it has used less than this, beyond its idle cost, for `QUIET_S`."""
SETTLE_S_MAX = 5.0


class Cost(NamedTuple):
    """What one run of some work has cost. All but the stall are CPU time."""

    caller_ms: float
    worker_ms: float
    """With its gateway and its handlers."""
    master_ms: float
    stall_ms: float

    @property
    def cpu_ms(self) -> float:
        """The CPU time of all processes."""
        return self.caller_ms + self.worker_ms + self.master_ms


class Meter:
    """Reads the CPU time of this process, a worker and a master."""

    def __init__(self, *, worker_pid: int, master_pid: int, stall: LongestStall) -> None:
        self._worker = _Tree(worker_pid)
        self._master = _Tree(master_pid)
        self._stall = stall

    def calibrate(self, duration_s: float) -> None:
        """Measure the idle cost, which all later measurements leave out."""
        self._settle()
        worker_s = self._worker.busy_s()
        master_s = self._master.busy_s()
        time.sleep(duration_s)
        self._worker.idle_cores += (self._worker.busy_s() - worker_s) / duration_s
        self._master.idle_cores += (self._master.busy_s() - master_s) / duration_s

    def measure(self, work: Callable[[], object], duration_s_min: float = 0) -> Cost:
        """Run the work once, and again until the time has passed. What the cluster does afterwards counts too."""
        self._settle()
        self._stall.take_s()
        worker_s = self._worker.busy_s()
        master_s = self._master.busy_s()
        caller_s = _own_cpu_s()
        end_s = time.monotonic() + duration_s_min
        runs = 0
        while not runs or time.monotonic() < end_s:
            work()
            runs += 1
        caller_s = _own_cpu_s() - caller_s
        self._settle()
        return Cost(
            caller_ms=1000 * caller_s / runs,
            worker_ms=1000 * max(0, self._worker.busy_s() - worker_s) / runs,
            master_ms=1000 * max(0, self._master.busy_s() - master_s) / runs,
            stall_ms=1000 * self._stall.take_s(),
        )

    def _settle(self) -> None:
        """Wait until the cluster is quiet, and find the processes that it has started."""
        self._worker.refresh()
        self._master.refresh()
        end_s = time.monotonic() + SETTLE_S_MAX
        while time.monotonic() < end_s:
            before_s = self._worker.busy_s() + self._master.busy_s()
            time.sleep(QUIET_S)
            if self._worker.busy_s() + self._master.busy_s() - before_s < QUIET_CORES * QUIET_S:
                return


class _Tree:
    """A daemon and its descendants."""

    def __init__(self, pid: int) -> None:
        self.idle_cores = 0.0
        self._root = psutil.Process(pid)
        self._processes = [self._root]

    def refresh(self) -> None:
        self._processes = [self._root, *self._root.children(recursive=True)]

    def busy_s(self) -> float:
        """Return the CPU time beyond the idle cost. Only the difference of two readings has a meaning."""
        total_s = 0.0
        for process in self._processes:
            with suppress(psutil.NoSuchProcess, OSError):  # It has ended, and its parent has its time.
                times = process.cpu_times()
                total_s += _exact_cpu_s(process.pid) + times.children_user + times.children_system
        return total_s - self.idle_cores * time.monotonic()


def _exact_cpu_s(pid: int) -> float:
    """Read the clock that clock_getcpuclockid(3) names on Linux. /proc counts only in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


def _own_cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system
