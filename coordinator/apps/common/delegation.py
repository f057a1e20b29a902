"""Take over the cgroup that systemd or a container delegates. Everything here blocks.

In cgroups v2, a group whose children have limits must have no processes itself. So the first process of a service moves
to a leaf before it starts any other. All its descendants are then in that leaf, and create their groups beside it:

    fleet.service/daemons    `clusterctl serve`, its master, its workers and its local instances; or a single worker
                  ...        the workers' groups with limits

The daemons share the leaf, so that their nice values count against each other.
"""

from __future__ import annotations

import errno
import os
import sys
from contextlib import suppress
from pathlib import Path

UNIFIED = ""
"""Name of the single cgroup v2 hierarchy in /proc/self/cgroup. Version 1 has a named hierarchy per controller."""
_LEAF = "daemons"
_CONTROLLERS = ("memory", "pids", "cpu", "io")


def vacate_for_children() -> None:
    """Let the workers that this process will start use its group, if that is delegated.

    Otherwise nothing changes, and each worker reports which limits it cannot enforce.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        own = own_groups()
        if UNIFIED in own and "memory" not in own:
            vacate(own[UNIFIED])


def own_groups() -> dict[str, Path]:
    """Return the directory of this process's group in each hierarchy."""
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, names, path = line.split(":", 2)
        for name in names.split(","):
            groups[name] = Path(path)

    directories = {}
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        _, _, _, root, mount_point, *_, file_system, _, options = line.split(" ")
        if file_system not in ("cgroup", "cgroup2"):
            continue
        hierarchies = options.split(",") if file_system == "cgroup" else [UNIFIED]
        for name in hierarchies:
            # A container mounts only the part of a hierarchy that is beneath `root`.
            if name in groups and groups[name].is_relative_to(root):
                directories[name] = mount_point / groups[name].relative_to(root)
    return directories


def vacate(own: Path) -> Path:
    """Move this process to a leaf of its v2 group, so that the group's children can have limits. Return the group.

    Raises OSError if the group is not this process's to divide.
    """
    if own.name == _LEAF:
        own = own.parent
    elif (own / "cgroup.type").exists():  # The machine's root group may have both processes and children.
        members = set(map(int, (own / "cgroup.procs").read_text().split()))
        # Process 1 shows that the group is a whole container. Otherwise others' processes are not ours to move.
        if members != {os.getpid()} and 1 not in members:
            raise OSError(errno.EBUSY, "it has other processes", str(own))
        (own / _LEAF).mkdir(exist_ok=True)
        for process_id in members:
            with suppress(ProcessLookupError):
                write_control(own / _LEAF / "cgroup.procs", str(process_id))
    enable_controllers(own)
    return own


def enable_controllers(directory: Path) -> None:
    """Give the children of a v2 group those of its controllers that we use. Raises OSError."""
    available = (directory / "cgroup.controllers").read_text().split()
    changes = " ".join(f"+{name}" for name in _CONTROLLERS if name in available)
    write_control(directory / "cgroup.subtree_control", changes)


def write_control(path: Path, text: str) -> None:
    """Write one of a group's files. Raises OSError."""
    with open(os.open(path, os.O_WRONLY), "w") as file:  # Creating a missing file would fail with another error.
        file.write(text)
