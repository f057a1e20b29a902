"""Read this process's CPU and memory limits from cgroups v1 and v2. The lowest limit up the hierarchy applies."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import psutil


class CgroupLimits(NamedTuple):
    """Infinite where there is no limit, and on systems without cgroups."""

    cpu_cores: float
    memory_bytes: float


def read_cgroup_limits(root: Path = Path("/")) -> CgroupLimits:
    """Return the limits, from the `proc` and `sys` file systems under `root`."""
    cores, memory = [math.inf], [math.inf]
    for directory in _directories(root, "cpu"):
        match _numbers(directory, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota_us, period_us]:
                cores.append(quota_us / period_us)
    for directory in _directories(root, "memory"):
        memory += _numbers(directory, "memory.max", "memory.limit_in_bytes")
    return CgroupLimits(min(cores), min(memory))


def usable_cores(limits: CgroupLimits) -> float:
    """Return the CPUs that this process may use, given its affinity and its limits."""
    process = psutil.Process()
    cores = len(process.cpu_affinity() or ()) if hasattr(process, "cpu_affinity") else os.cpu_count()
    return min(limits.cpu_cores, cores or 1)


def read_text(path: Path) -> str:
    """Return the contents of a kernel file, or an empty string if this system lacks it."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def _directories(root: Path, controller: str) -> Iterator[Path]:
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            # A container may see the host's path while its own group is mounted at the top, which is the last parent.
            group = PurePosixPath(path.lstrip("/"))
            for each in (group, *group.parents):
                yield root / "sys/fs/cgroup" / (controllers and controller) / each


def _numbers(directory: Path, *names: str) -> list[int]:
    """Return the positive numbers in the files. "max" and -1 mean no limit."""
    words = (word for name in names for word in read_text(directory / name).split())
    return [int(word) for word in words if word.isdigit() and int(word)]
