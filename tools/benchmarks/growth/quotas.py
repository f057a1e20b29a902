"""Limit the CPU time of whole workers with cgroups v1 or v2."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tools.benchmarks.overload.cores import family

MOUNT = Path("/sys/fs/cgroup")
PERIOD_US = 20_000
"""A worker that has used its quota stops for the rest of the period. The usual 100 ms would be added at every hop."""


class CpuGroup:
    """A cgroup. Methods raise OSError."""

    def __init__(self, directory: Path, *, is_v2: bool) -> None:
        self._directory = directory
        self._is_v2 = is_v2
        self.members = directory / "cgroup.procs"
        """A process joins when its id is written to this file."""

    def add(self, root: psutil.Process) -> None:
        """Move a process and its descendants here. Those that they start later are here too."""
        self.members.write_text(str(root.pid))
        for process in family(root):
            with suppress(ProcessLookupError):
                self.members.write_text(str(process.pid))

    def limit(self, cores: float) -> None:
        """Set the quota that the processes share. It may be infinite."""
        unlimited = "max" if self._is_v2 else "-1"
        quota_us = unlimited if math.isinf(cores) else str(round(cores * PERIOD_US))
        if self._is_v2:
            (self._directory / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        else:
            (self._directory / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self._directory / "cpu.cfs_quota_us").write_text(quota_us)

    def set_weight(self, factor: int) -> None:
        """Give the group this many times the usual share of CPU time, when that is short."""
        name, usual = ("cpu.weight", 100) if self._is_v2 else ("cpu.shares", 1024)
        (self._directory / name).write_text(str(factor * usual))

    def remove(self) -> None:
        """Remove the group, and those that a worker has made in it for its sandboxes."""
        for directory, _, _ in os.walk(self._directory, topdown=False):
            os.rmdir(directory)


@contextmanager
def cpu_groups(count: int) -> Iterator[Sequence[CpuGroup]]:
    """Yield new groups with one core each. End their processes before leaving. Raises OSError.

    A worker reads its limit when it starts. With one core, it keeps as many handler processes as under its later quota.
    """
    is_v2 = (MOUNT / "cgroup.controllers").exists()
    # In v2, only the root may have both processes and limited children, so this process's own group would not do.
    parent = MOUNT if is_v2 else MOUNT / "cpu"
    if is_v2:
        (parent / "cgroup.subtree_control").write_text("+cpu")
    groups = []
    try:
        for number in range(count):
            directory = parent / f"bench-growth-{os.getpid()}-{number}"
            directory.mkdir(exist_ok=True)
            group = CpuGroup(directory, is_v2=is_v2)
            groups.append(group)
            group.limit(1)
        yield groups
    finally:
        for group in groups:
            with suppress(OSError):  # A killed process has yet to exit. That must not cost the results.
                group.remove()
