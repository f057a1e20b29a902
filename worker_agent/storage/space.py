"""Measure a disk against its reserve: the space that only deletions and work in progress may use."""

from __future__ import annotations

import shutil
from pathlib import Path

from worker_agent.storage.interface import StoreFull

RESERVE_BYTES_MAX = 512 << 20
"""Enough to rewrite a shard after an erasure. A disk below 4 GiB reserves an eighth."""


def measure_space(directory: Path) -> tuple[int, int]:
    """Return the free bytes of a directory's disk, and the size of its reserve. Raises OSError."""
    usage = shutil.disk_usage(directory)
    return usage.free, min(usage.total // 8, RESERVE_BYTES_MAX)


def require_space(path: Path, size_bytes: int, *, reserve_share: float = 1) -> None:
    """Raise StoreFull unless the disk of a file can take this much more and keep a share of its reserve."""
    free_bytes, reserve_bytes = measure_space(path.parent)
    if (missing_bytes := size_bytes + reserve_share * reserve_bytes - free_bytes) > 0:
        raise StoreFull(
            f"{path}: the disk is too full for a copy; it needs {missing_bytes // (1 << 20) + 1:.0f} MiB more"
        )
