"""Limit an app's memory, and limit, measure and freeze sandboxes, with cgroups v1 or v2. Everything here blocks.

    SERVICE'S GROUP/apps-LIMIT/RANDOM/handlers
    SERVICE'S GROUP/apps-LIMIT/RANDOM/sandboxes-WORKER/USER/SANDBOX

The workers and instances of `clusterctl serve` share the service's group. The group `apps` limits the memory of all
their handlers and sandboxes together. At that limit, the kernel kills the largest of those processes, and leaves the
daemons alone. In v1, only the memory hierarchy has the two levels above `sandboxes`.

The other limits are on the user's group, and users get equal shares of a busy CPU. The sandbox's group is for its
counters and its freezer. Each resident has a group like a user's. These groups exist only while they have a sandbox.
"""

from __future__ import annotations

import errno
import glob
import hashlib
import os
import re
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from coordinator.apps.common.delegation import UNIFIED, enable_controllers, own_groups, vacate, write_control
from worker_agent.common.sandbox.processes import TASKS_MAX, Processes

if sys.platform != "win32":
    import fcntl

FREEZE_S_MAX = 1.0
"""Maximum time to wait for the kernel to report a cgroup as frozen.

Giving up is safe: a process blocked on disk I/O freezes only when the I/O ends, but cannot run before that either.
"""
_V1 = ("memory", "pids", "freezer", "cpu", "cpuacct")


class AppGroup:
    """The cgroup that holds all handlers and sandboxes of a worker.

    The worker keeps the group's directory locked, so that others can tell when a killed worker has left it behind.
    """

    def __init__(self, service_group: Path, memory_bytes_max: int, *, is_v2: bool) -> None:
        """Create the group, beneath the one that has the machine's limit. Raises OSError."""
        apps = service_group / f"apps-{memory_bytes_max >> 20}M"
        apps.mkdir(exist_ok=True)
        _limit_memory(apps, memory_bytes_max, is_v2=is_v2)
        if is_v2:
            enable_controllers(apps)
        _remove_abandoned(apps)

        self.directory = apps / secrets.token_hex(8)
        self._handlers = self.directory / "handlers"
        self.directory.mkdir()
        self._lock_descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            fcntl.flock(self._lock_descriptor, fcntl.LOCK_EX)
            if is_v2:
                enable_controllers(self.directory)
            self._handlers.mkdir()
        except OSError:
            self.close()
            raise

    def add_handler(self, process_id: int) -> None:
        """Move a handler process into the group. Raises OSError."""
        write_control(self._handlers / "cgroup.procs", str(process_id))

    def close(self) -> None:
        """Remove the group. Call this after its processes have exited."""
        _remove_empty(self.directory)
        os.close(self._lock_descriptor)


class Cgroups:
    """Creates and removes the cgroups of one worker's app and sandboxes. Call `app.close` at the end."""

    def __init__(self, worker: str, *, app_bytes_max: int) -> None:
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
        memory = UNIFIED if self.is_v2 else "memory"
        self.app = AppGroup(own[memory], app_bytes_max, is_v2=self.is_v2)
        parents = own | {memory: self.app.directory}
        self._tops = {name: parents[name] / f"sandboxes-{_digest(worker)}" for name in hierarchies}
        try:
            self._remove_leftovers()
            # Only an attempt shows whether all controllers are delegated.
            trial = self.create("", "trial", app_bytes_max)
            self.remove(trial.values())
        except OSError:
            self.app.close()
            raise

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
    _limit_memory(memory, memory_bytes_max, is_v2=False)
    write_control(user_groups["pids"] / "pids.max", str(TASKS_MAX))
    with suppress(OSError):  # Socket buffers are counted apart, and only in a group with this limit.
        write_control(memory / sandbox / "memory.kmem.tcp.limit_in_bytes", str(memory_bytes_max // 4))


def _limit_v2(user_group: Path, memory_bytes_max: int) -> None:
    enable_controllers(user_group.parent)
    enable_controllers(user_group)
    _limit_memory(user_group, memory_bytes_max, is_v2=True)
    write_control(user_group / "pids.max", str(TASKS_MAX))


def _limit_memory(group: Path, bytes_max: int, *, is_v2: bool) -> None:
    """Limit a group's memory, and keep it from going on in swap."""
    write_control(group / ("memory.max" if is_v2 else "memory.limit_in_bytes"), str(bytes_max))
    with suppress(FileNotFoundError):  # The kernel does not count swap.
        if is_v2:
            write_control(group / "memory.swap.max", "0")
        else:
            write_control(group / "memory.memsw.limit_in_bytes", str(bytes_max))


def _remove_abandoned(apps: Path) -> None:
    """Remove the `AppGroup` of each worker that was killed."""
    # A group that has no `handlers` yet may be about to be locked.
    for handlers in glob.glob(f"{glob.escape(str(apps))}/*/handlers"):
        directory = Path(handlers).parent
        with suppress(OSError), ExitStack() as stack:
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # If a process is still dying, the whole group stays, so that it is found again.
            if not any(Path(group, "cgroup.procs").read_text() for group, _, _ in os.walk(directory)):
                _remove_empty(directory)


def _remove_empty(top: Path) -> None:
    """Remove a group and those beneath it, as far as they have no processes."""
    for group, _, _ in os.walk(top, topdown=False):
        with suppress(OSError):
            os.rmdir(group)


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:16]
