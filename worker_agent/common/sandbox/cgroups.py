"""Limit, measure and freeze sandboxes with cgroups v1 or v2. Everything here blocks.

    WORKER'S GROUP/sandboxes-WORKER/USER/SANDBOX

The limits are on the user's group, and users get equal shares of a busy CPU. The sandbox's group is for its counters
and its freezer. Each resident has a group like a user's. Groups exist only while they have a sandbox.
"""

from __future__ import annotations

import errno
import hashlib
import re
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from coordinator.common.runtime.delegation import UNIFIED, enable_controllers, own_groups, vacate, write_control
from worker_agent.common.sandbox.processes import TASKS_MAX, Processes

FREEZE_S_MAX = 1.0
"""Maximum time to wait for the kernel to report a cgroup as frozen.

Giving up is safe: a process blocked on disk I/O freezes only when the I/O ends, but cannot run before that either.
"""
_V1 = ("memory", "pids", "freezer", "cpu", "cpuacct")


class Cgroups:
    """Creates and removes the cgroups of one worker's sandboxes."""

    def __init__(self, worker: str, memory_bytes_max: int) -> None:
        """Find the worker's group, before it starts any process. Raises OSError if it is not delegated.

        `worker` is unique on this machine, and the same after a restart.
        """
        self._lock = threading.Lock()
        own = own_groups()
        self.is_v2 = "memory" not in own
        if self.is_v2 and UNIFIED in own:
            own[UNIFIED] = vacate(own[UNIFIED])
        hierarchies = (UNIFIED,) if self.is_v2 else _V1
        for name in hierarchies:
            if name not in own:
                raise OSError(errno.ENOENT, "not mounted", name or "cgroup2")
        self._tops = {name: own[name] / f"sandboxes-{_digest(worker)}" for name in hierarchies}
        self._remove_leftovers()
        # Only an attempt shows whether the group is delegated.
        trial = self.create("", "trial", memory_bytes_max)
        self.remove(trial.values())

    def create(self, user: str, name: str, memory_bytes_max: int) -> dict[str, Path]:
        """Create a sandbox's group, and return its directory in each hierarchy. Raises OSError."""
        user_groups = {hierarchy: top / _digest(user) for hierarchy, top in self._tops.items()}
        directories = {hierarchy: group / name for hierarchy, group in user_groups.items()}
        with self._lock:
            for directory in directories.values():
                directory.mkdir(parents=True, exist_ok=True)
            if self.is_v2:
                _limit_v2(user_groups[UNIFIED], memory_bytes_max)
            else:
                _limit_v1(user_groups, name, memory_bytes_max)
        return directories

    def remove(self, directories: Iterable[Path]) -> None:
        """Remove a sandbox's group, and those of its user and its worker if they are then empty."""
        with self._lock:
            for directory in directories:
                with suppress(OSError):
                    directory.rmdir()
                    directory.parent.rmdir()
                    directory.parent.parent.rmdir()

    def _remove_leftovers(self) -> None:
        """Remove the groups of a worker that was killed."""
        leftovers = {directory for top in self._tops.values() for directory in top.glob("*/*/")}
        for directory in leftovers:
            with suppress(OSError):  # In v1, a frozen process does not die.
                write_control(directory / "freezer.state", "THAWED")
            self.remove([directory])


class Group(Processes):
    """The processes of one sandbox, in a cgroup."""

    def __init__(
        self,
        launcher_id: int,
        send_signal: Callable[[int, int], None],
        *,
        cgroups: Cgroups,
        user: str,
        memory_bytes_max: int,
    ) -> None:
        """Move the launcher to a new group. Raises OSError."""
        self._cgroups = cgroups
        self._directories = cgroups.create(user, str(launcher_id), memory_bytes_max)
        try:
            for directory in self._directories.values():
                write_control(directory / "cgroup.procs", str(launcher_id))
            super().__init__(launcher_id, send_signal)
        except OSError:
            cgroups.remove(self._directories.values())
            raise

    def cpu_s(self) -> float:
        """Return the CPU time that the cgroup's processes have used so far."""
        if self._cgroups.is_v2:
            return self._count("cpu.stat", "usage_usec ") / 1e6
        return self._count("cpuacct.usage", "^") / 1e9

    def disk_bytes(self) -> int:
        """Return the bytes read from and written to disks so far.

        With cgroups v1, which cannot attribute buffered writes, the count comes from /proc.
        """
        if self._cgroups.is_v2 and self._file("io.stat").exists():
            return self._count("io.stat", "[rw]bytes=")
        return super().disk_bytes()

    def enforce(self, memory_bytes_max: int) -> int:
        """Return how many processes the kernel has killed for lack of memory."""
        return self._count("memory.events" if self._cgroups.is_v2 else "memory.oom_control", "oom_kill ")

    def freeze(self, is_frozen: bool) -> None:
        """Pause or resume all processes with the cgroup freezer. The programs cannot notice or undo it."""
        if self._cgroups.is_v2:
            write_control(self._file("cgroup.freeze"), str(int(is_frozen)))
            state = self._file("cgroup.events")
            wanted = "frozen 1"
        else:
            state = self._file("freezer.state")
            wanted = "FROZEN" if is_frozen else "THAWED"
            write_control(state, wanted)
        deadline_s = time.monotonic() + FREEZE_S_MAX
        while is_frozen and wanted not in state.read_text() and time.monotonic() < deadline_s:
            time.sleep(0.001)

    def close(self) -> None:
        """Close the open /proc file and remove the sandbox's cgroup. Call after its processes have exited."""
        super().close()
        self._cgroups.remove(self._directories.values())

    def _file(self, name: str) -> Path:
        controller, _, _ = name.partition(".")
        hierarchy = UNIFIED if self._cgroups.is_v2 else controller
        return self._directories[hierarchy] / name

    def _count(self, name: str, label_pattern: str) -> int:
        """Return the sum of the numbers that follow a label in one of the group's files."""
        numbers = re.findall(rf"{label_pattern}(\d+)", self._file(name).read_text())
        return sum(map(int, numbers))


def _limit_v1(user_groups: dict[str, Path], sandbox: str, memory_bytes_max: int) -> None:
    memory = user_groups["memory"]
    write_control(memory / "memory.limit_in_bytes", str(memory_bytes_max))
    write_control(user_groups["pids"] / "pids.max", str(TASKS_MAX))
    with suppress(FileNotFoundError):  # The kernel does not count swap.
        write_control(memory / "memory.memsw.limit_in_bytes", str(memory_bytes_max))
    with suppress(OSError):  # Socket buffers are counted apart, and only in a group with this limit.
        write_control(memory / sandbox / "memory.kmem.tcp.limit_in_bytes", str(memory_bytes_max // 4))


def _limit_v2(user_group: Path, memory_bytes_max: int) -> None:
    enable_controllers(user_group.parent)
    enable_controllers(user_group)
    write_control(user_group / "memory.max", str(memory_bytes_max))
    write_control(user_group / "pids.max", str(TASKS_MAX))
    with suppress(FileNotFoundError):  # The kernel does not count swap.
        write_control(user_group / "memory.swap.max", "0")


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:16]
