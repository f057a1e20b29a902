"""The CPU and memory limits of this worker: those of its cgroup, divided among the workers of its machine."""

from __future__ import annotations

from pathlib import Path

import psutil

from coordinator.common.runtime.cgroups import CgroupLimits, read_cgroup_limits, usable_cores

RESERVE_BYTES = 512 << 20
"""The memory that is kept for the system, the daemons and their code. A master and a worker need about 300 MiB."""
RESERVE_SHARE = 0.1
"""The further part of the memory that is kept, since a larger machine holds more shards and connections."""
RESERVE_SHARE_MAX = 1 / 3
"""The reserve is at most this part of a small machine or container."""

_worker_count = 1


def divide_limits(worker_count: int) -> None:
    """Leave this process one of so many equal parts. Call this before anything is sized."""
    global _worker_count
    _worker_count = worker_count


def machine_share() -> float:
    """Return the fraction of its machine that this worker may use."""
    return 1 / _worker_count


def memory_for_app(memory_bytes: float) -> int:
    """Return how much of a machine's memory its handlers and sandboxes may use together. Pure.

    The rest is a reserve. Without one, the kernel would drop the daemons' code from memory before it killed anything,
    and they would stall for long enough to lose their leases.
    """
    reserve_bytes = min(RESERVE_BYTES + RESERVE_SHARE * memory_bytes, RESERVE_SHARE_MAX * memory_bytes)
    return int(memory_bytes - reserve_bytes)


def read_app_memory_bytes(root: Path = Path("/")) -> int:
    """Return how much memory the handlers and sandboxes of all workers of this machine may use together."""
    machine_bytes = min(read_cgroup_limits(root).memory_bytes, psutil.virtual_memory().total)
    return memory_for_app(machine_bytes)


def read_limits(root: Path = Path("/")) -> CgroupLimits:
    """Return the limits, from the `proc` and `sys` file systems under `root`."""
    return own_share(read_cgroup_limits(root))


def own_share(limits: CgroupLimits) -> CgroupLimits:
    """Return this worker's part of its cgroup's limits."""
    if _worker_count == 1:
        return limits
    memory_bytes = min(limits.memory_bytes, psutil.virtual_memory().total)
    return CgroupLimits(usable_cores(limits) / _worker_count, memory_bytes // _worker_count)
