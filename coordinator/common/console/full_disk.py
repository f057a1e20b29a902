"""Explain unreachable masters by a full disk on this machine. A master that cannot write exits, so it cannot tell."""

from __future__ import annotations

from pathlib import Path

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.formatting import size
from coordinator.common.runtime.space import measure_space

FULL_BYTES_MAX = 64 << 20
"""A disk with less free space counts as full. It is not zero, because a daemon frees temporary files when it exits."""
SERVICE_DATA_DIRECTORY = Path("/var/lib/fleet-master/data")
"""The `fleet-master` service sets this in its environment, so no configuration file names it."""


def full_disk_problem(config: ClusterConfig) -> str:
    """Return the cause and the remedy if a master's data directory is here and its disk is full, otherwise ""."""
    parents = (Path(config.data_directory).absolute(), SERVICE_DATA_DIRECTORY)
    candidates = [parent / master.id for parent in parents for master in config.masters]
    for candidate in candidates:
        directory = _visible_part(candidate)
        if directory is None:
            continue
        try:
            free_bytes, reserve_bytes = measure_space(directory)
        except OSError:
            continue
        if free_bytes < min(reserve_bytes, FULL_BYTES_MAX):
            return (
                f"the disk of {directory} is full ({size(free_bytes)} free), and a master exits when it cannot write; "
                "add space without deleting the cluster's data, then start it again, unless `clusterctl serve` does"
            )
    return ""


def _visible_part(directory: Path) -> Path | None:
    """Return the directory, or the parent that this account may not enter. Return None if it does not exist."""
    for path in (directory, *directory.parents):
        try:
            path.stat()
        except PermissionError:
            continue
        except OSError:
            return None
        return path
    return None
