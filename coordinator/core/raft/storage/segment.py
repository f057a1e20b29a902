"""The log segment file format. See log.py for the durability rules.

Segment: "FCJRNL" | version u16 | first index u64, then records: crc32 u32 | length u32 | index u64 |
term u64 | command, where the checksum covers all that follows it. All numbers are big-endian.
"""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path

SEGMENT_HEADER = struct.Struct(">6sHQ")
RECORD_HEADER = struct.Struct(">IIQQ")
MAGIC = b"FCJRNL"
VERSION = 1
_SECTOR_BYTES = 512
"""The unit that a disk writes atomically."""


def segment_name(first_index: int) -> str:
    """Return the file name of the segment that starts at `first_index`."""
    return f"journal-{first_index:020d}.log"


class Segment:
    """One file of the log; `offsets[i]` is where the record of index `first_index + i` begins."""

    __slots__ = ("first_index", "offsets", "path", "size_bytes")

    def __init__(self, path: Path, first_index: int) -> None:
        self.path = path
        self.first_index = first_index
        self.offsets: list[int] = []
        self.size_bytes = SEGMENT_HEADER.size

    @property
    def end_index(self) -> int:
        """Index after the last record."""
        return self.first_index + len(self.offsets)


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data` at the current file position, continuing after short writes."""
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def has_unwritten_sector(data: bytes, start: int, stop: int) -> bool:
    """Return whether any sector that overlaps `[start, stop)` is all zeros, ignoring bytes before `start`."""
    while start < min(stop, len(data)):
        end = min(len(data), start - start % _SECTOR_BYTES + _SECTOR_BYTES)
        if not any(memoryview(data)[start:end]):
            return True
        start = end
    return False


def has_later_record(segment: Segment, data: bytes) -> bool:
    """Return whether a valid record follows the unreadable one, which indicates corruption and not a torn write."""
    next_index = (segment.end_index + 1).to_bytes(8, "big")
    found = data.find(next_index, segment.size_bytes + RECORD_HEADER.size)
    while found >= 0:
        start = found - 8
        if start + RECORD_HEADER.size > len(data):
            break
        checksum, length, _, _ = RECORD_HEADER.unpack_from(data, start)
        end = start + RECORD_HEADER.size + length
        if end <= len(data) and zlib.crc32(memoryview(data)[start + 4 : end]) == checksum:
            return True
        found = data.find(next_index, found + 1)
    return False
