"""Detect lost updates between the asyncio tasks and threads (*branches*) of one handler. No I/O.

Branches share their uncommitted changes, so no commit could notice that.
"""

from __future__ import annotations


class BranchWrites:
    """Counts the writes of each key, and how many of them each asyncio task or thread has seen."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.readers: dict[str, dict[object, int]] = {}
        """By key and by asyncio task or thread: the key's write count when that reader last read or wrote it."""

    def add_read(self, key: str, branch: object, count: int) -> None:
        """Take note that a branch has read a key after `count` writes."""
        self.readers.setdefault(key, {})[branch] = count

    def add_write(self, key: str, branch: object) -> bool:
        """Count a write of a key, and return whether another asyncio task or thread wrote it since `branch` saw it."""
        count = self.counts.get(key, 0)
        self.counts[key] = count + 1
        readers = self.readers.get(key, {})
        if branch not in readers:
            return False
        has_missed_write = readers[branch] < count
        readers[branch] = count + 1
        return has_missed_write
