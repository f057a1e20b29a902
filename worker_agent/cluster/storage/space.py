"""Prevent copies of stores from using a disk's reserved space."""

from __future__ import annotations

from pathlib import Path

from coordinator.common.runtime.space import measure_space
from worker_agent.cluster.storage.interface import StoreFull


def require_space(path: Path, size_bytes: int, *, reserve_share: float = 1) -> None:
    """Raise StoreFull unless the disk of `path` has `size_bytes` free, plus `reserve_share` of its reserved space."""
    free_bytes, reserve_bytes = measure_space(path.parent)
    if (missing_bytes := size_bytes + reserve_share * reserve_bytes - free_bytes) > 0:
        raise StoreFull(
            f"{path}: the disk is too full for a copy; it needs {missing_bytes // (1 << 20) + 1:.0f} MiB more"
        )
