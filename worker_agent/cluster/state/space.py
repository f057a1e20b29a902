"""Refuse writes as disks fill up: large ones first, then all that add data, and never deletions. Pure.

A replica that ran out of space could not apply a deletion, so large writes are refused as soon as any in-sync replica's
disk is LOW. Small ones are refused only if fewer than `min_in_sync` replicas have a disk that is not FULL, so that one
full disk blocks no user.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coordinator.common.model.blob_layout import DATA
from coordinator.common.model.errors import Overloaded

LOW, FULL = 1, 2
"""Disk levels: LOW is less free space than twice the reserve, and FULL less than the reserve (storage/space.py)."""
LARGE_WRITE_BYTES = 64 << 10


def is_large(rows: Mapping[str, bytes | None]) -> bool:
    """Return whether a write is large, or stores a part of a blob."""
    sizes = {key: len(value) for key, value in rows.items() if value}
    return sum(sizes.values()) >= LARGE_WRITE_BYTES or any(key.startswith(DATA) for key in sizes)


def check_space(levels: Mapping[str, int], in_sync: Sequence[str], min_in_sync: int, *, is_large: bool) -> None:
    """Raise Overloaded if a shard's disks are too full for a write that adds data.

    `levels` maps the ID of each worker that is short of space to LOW or FULL.
    """
    short = [name for name in in_sync if levels.get(name, 0) >= (LOW if is_large else FULL)]
    if short and (is_large or len(in_sync) - len(short) < min_in_sync):
        raise Overloaded(
            f"the disk of {', '.join(short)} is nearly full, so {'large' if is_large else 'new'} writes are refused; "
            "delete data or add space",
            retry_after_s=1.0,
        )
