"""Decide when the pools that share handler processes get another one, and when they give one up. Pure.

A Python process uses at most about one core. Another one helps only if there is work to divide, and a core and memory
to spare. A process that is short of CPU time because the machine is full never looks busy here, so none is added then.

Invariant: only a process without attempts is stopped, so a change of size never disturbs a task or a resident.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

BUSY_CORES = 0.7
"""The processes' mean use above which they are busy."""
BUSY_S = 2.0
CALM_CORES = 0.4
"""The processes are calm if one fewer would each use less than this."""
CALM_S = 60.0
MEMORY_FACTOR = 3
"""A new process needs this many times the largest one's memory to be available."""


class ProcessLoad(NamedTuple):
    """What one process is doing now."""

    cores: float
    attempts: int
    memory_bytes: int


class Growth:
    """Follows the load of one group of processes. Call `observe` every few seconds."""

    def __init__(self, cores: float) -> None:
        self._processes_max = max(1, math.floor(cores))
        self._busy_since_s = math.inf
        self._calm_since_s = math.inf

    def observe(self, loads: Sequence[ProcessLoad], now_s: float) -> None:
        """Take the load of each process."""
        cores = sum(each.cores for each in loads)
        attempts = sum(each.attempts for each in loads)
        is_busy = cores > BUSY_CORES * len(loads) and attempts > len(loads)
        is_calm = cores < CALM_CORES * (len(loads) - 1)
        self._busy_since_s = min(self._busy_since_s, now_s) if is_busy else math.inf
        self._calm_since_s = min(self._calm_since_s, now_s) if is_calm else math.inf

    def wants_more(self, loads: Sequence[ProcessLoad], now_s: float, available_bytes: float) -> bool:
        """Return whether to start a process, given the memory that the machine has left."""
        if now_s < self._busy_since_s + BUSY_S or len(loads) >= self._processes_max:
            return False
        return available_bytes >= MEMORY_FACTOR * max(each.memory_bytes for each in loads)

    def wants_fewer(self, now_s: float) -> bool:
        """Return whether to stop a process, if one has no attempts."""
        return now_s >= self._calm_since_s + CALM_S

    def reset(self) -> None:
        """Start to observe anew, after a change of size."""
        self._busy_since_s = math.inf
        self._calm_since_s = math.inf
