"""Decide when the pools that share handler processes get another one, and when they give one up. No I/O.

A Python process uses at most about one core. Another one helps only if there is work to divide, and a core and memory
to spare. A process that is short of CPU time because the machine is full never looks busy here, so none is added then.

Invariant: only a process without attempts is stopped, so a change of size never disturbs a task or a resident.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

BUSY_SHARE = 0.7
"""The processes are busy while their event loops are in use for more than this share of the time, on average."""
RESTING_BUSY_SHARE = 0.45
"""The threshold used instead of BUSY_SHARE while admission control delays background tasks.

Those delays keep the utilization of the event loops at little more than half.
"""
BUSY_S = 2.0
CALM_SHARE = 0.4
"""The scale-down threshold: a process may be stopped if the others' event loop utilization would stay below this."""
CALM_S = 60.0
MEMORY_FACTOR = 3
"""A new process needs this many times the largest one's memory to be available."""


class ProcessLoad(NamedTuple):
    """The event loop utilization, number of attempts and memory use of one handler process."""

    busy_share: float
    """The fraction of time for which the event loop is busy, excluding time spent waiting for a CPU core."""
    attempts: int
    memory_bytes: int


class Growth:
    """Decides from their load when to add or remove a shared handler process. Call `observe` often while tasks run."""

    def __init__(self, cores: float) -> None:
        self.processes_max = max(1, math.floor(cores))
        self._observed_s = -math.inf
        self._busy_since_s = math.inf
        self._calm_since_s = math.inf

    def observe(self, loads: Sequence[ProcessLoad], now_s: float, *, has_backlog: bool = False) -> None:
        """Record a load sample of each process. `has_backlog` means that background tasks are waiting to start."""
        if now_s - self._observed_s > BUSY_S:  # The worker itself got no CPU time, so it knows nothing of the meantime.
            self._busy_since_s = math.inf
        self._observed_s = now_s
        busy_share = RESTING_BUSY_SHARE if has_backlog else BUSY_SHARE
        busy_loops = sum(each.busy_share for each in loads)
        attempts = sum(each.attempts for each in loads)
        is_busy = busy_loops > busy_share * len(loads) and attempts > len(loads)
        is_calm = busy_loops < CALM_SHARE * (len(loads) - 1)
        self._busy_since_s = min(self._busy_since_s, now_s) if is_busy else math.inf
        self._calm_since_s = min(self._calm_since_s, now_s) if is_calm else math.inf

    def wants_more(self, loads: Sequence[ProcessLoad], now_s: float, available_bytes: float) -> bool:
        """Return whether to start a process, given the memory that the machine has left."""
        if now_s < self._busy_since_s + BUSY_S or len(loads) >= self.processes_max:
            return False
        return available_bytes >= MEMORY_FACTOR * max(each.memory_bytes for each in loads)

    def wants_fewer(self, now_s: float) -> bool:
        """Return whether to stop a process, if one has no attempts."""
        return now_s >= self._calm_since_s + CALM_S

    def reset(self) -> None:
        """Forget how long the load has been high or low. Call it when the number of processes changes."""
        self._busy_since_s = math.inf
        self._calm_since_s = math.inf
