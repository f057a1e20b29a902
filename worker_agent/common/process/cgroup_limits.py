"""The CPU and memory limits of this worker: those of its cgroup, divided among the workers of its machine."""

from __future__ import annotations

from pathlib import Path

import psutil

from coordinator.common.runtime.cgroups import CgroupLimits, read_cgroup_limits, usable_cores

_worker_count = 1


def divide_limits(worker_count: int) -> None:
    """Leave this process one of so many equal parts. Call this before anything is sized."""
    global _worker_count
    _worker_count = worker_count


def machine_share() -> float:
    """Return the fraction of its machine that this worker may use."""
    return 1 / _worker_count


def read_limits(root: Path = Path("/")) -> CgroupLimits:
    """Return the limits, from the `proc` and `sys` file systems under `root`."""
    return own_share(read_cgroup_limits(root))


def own_share(limits: CgroupLimits) -> CgroupLimits:
    """Return this worker's part of its cgroup's limits."""
    if _worker_count == 1:
        return limits
    memory_bytes = min(limits.memory_bytes, psutil.virtual_memory().total)
    return CgroupLimits(usable_cores(limits) / _worker_count, memory_bytes // _worker_count)
