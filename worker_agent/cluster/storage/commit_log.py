"""The commit log file, which makes the appends of all of a worker's shards durable with one sync.

    frame = magic, body length, XXH3-64 of the body, body
    body  = entries: shard id, log token, applied sequence, record count, records

The file is a ring of frames. A frame is overwritten only after its records are durable in their stores.

**Log tokens.** Each store has a random token, which changes in every transaction that appends to, truncates or resets
its log. An entry is reapplied only to a store that still has the entry's token. Old frames are therefore harmless:
they cannot undo a truncation or change a replacement of the store, and recovery never creates a store.

**Corruption.** Recovery skips invalid frames. A torn frame was never acknowledged. Any other loss leaves the affected
stores behind their high-water marks (files.py), so exactly those stores are reported as corrupt.
"""

from __future__ import annotations

import errno
import shutil
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from coordinator.common.runtime.files import PRIVATE_FILE_MODE, read_if_exists, sync_directory, sync_file
from worker_agent.cluster.storage.interface import LogRecord, StoreFull

COMMIT_LOG_NAME = "commit.log"
GROWTH_BYTES = 256 << 10
"""Bytes preallocated whenever the file grows, because overwriting a file syncs twice as fast as extending it."""
FREE_BYTES_MIN = 64 << 20
"""Free disk space required to use the commit log. With less, the stores might have no room for its records."""

_MAGIC = b"\xf7cl1"
_FRAME = struct.Struct("<4sIQ")
_ENTRY = struct.Struct("<QIQI")
_RECORD = struct.Struct("<QQqI")


class RedoEntry(NamedTuple):
    """A commit log entry: the records of one append to one shard's store, to be reapplied after a crash."""

    shard_id: int
    token: int
    applied: int
    """Sequence of the last record that the store had applied when the append was made."""
    records: Sequence[LogRecord]


def encode_frame(entries: Iterable[RedoEntry]) -> bytes:
    """Encode entries as one frame, which is reapplied entirely or not at all."""
    parts = []
    for shard_id, token, applied, records in entries:
        parts.append(_ENTRY.pack(shard_id, token, applied, len(records)))
        for record in records:
            parts += (_RECORD.pack(record.sequence, record.epoch, record.time_ms, len(record.payload)), record.payload)
    body = b"".join(parts)
    return _FRAME.pack(_MAGIC, len(body), xxh3_64_intdigest(body)) + body


def read_entries(path: Path) -> dict[int, list[RedoEntry]]:
    """Return the entries of all valid frames by shard id, in no particular order. A missing file has none."""
    content = read_if_exists(path) or b""
    entries: dict[int, list[RedoEntry]] = {}
    offset = 0
    while 0 <= (offset := content.find(_MAGIC, offset)) <= len(content) - _FRAME.size:
        _, length, checksum = _FRAME.unpack_from(content, offset)
        body = memoryview(content)[offset + _FRAME.size :][:length]
        if len(body) == length and xxh3_64_intdigest(body) == checksum:
            for entry in _decode_entries(body):
                entries.setdefault(entry.shard_id, []).append(entry)
        # Do not skip the body. This may be a user's value that imitates a frame, and it must not hide real ones.
        offset += 1
    return entries


def _decode_entries(body: memoryview) -> Iterator[RedoEntry]:
    offset = 0
    while offset + _ENTRY.size <= len(body):
        shard_id, token, applied, count = _ENTRY.unpack_from(body, offset)
        offset += _ENTRY.size
        records: list[LogRecord] = []
        while len(records) < count and offset + _RECORD.size <= len(body):
            sequence, epoch, time_ms, length = _RECORD.unpack_from(body, offset)
            offset += _RECORD.size + length
            records.append(LogRecord(sequence, epoch, time_ms, bytes(body[offset - length : offset])))
        yield RedoEntry(shard_id, token, applied, records)


def select_redo(entries: Iterable[RedoEntry], token: int, last: int) -> tuple[list[LogRecord], int]:
    """Select the commit log records that recovery must append to a store.

    Args:
        entries: The commit log's entries for the store's shard, in any order.
        token: The store's current log token. Entries with another token are obsolete and ignored.
        last: Sequence of the last record that the store already has.

    Returns:
        The records from `last + 1` up to the first gap, and the sequence through which to apply the log. That is the
        highest `applied` of the matching entries (0 if none match), capped at the end of the recovered log.
    """
    current = [entry for entry in entries if entry.token == token]
    by_sequence = {record.sequence: record for entry in current for record in entry.records}
    records = []
    while last + 1 in by_sequence:
        last += 1
        records.append(by_sequence[last])
    return records, min(last, max((entry.applied for entry in current), default=0))


class CommitLog:
    """An open commit log. All methods block. Use it from one thread at a time."""

    def __init__(self, path: Path) -> None:
        """Replace the file with an empty one. Raises StoreFull or OSError."""
        self._path = path
        self._size = self._offset = 0
        self._unchecked_bytes = 0
        path.unlink(missing_ok=True)  # Never truncate it: a store may have a hard link to it.
        self._check_free_space()
        path.touch(PRIVATE_FILE_MODE)
        sync_directory(path.parent)
        self._file = path.open("r+b", buffering=0)

    def write(self, offset: int, frame: bytes) -> None:
        """Write and sync a frame. Do not use the log again after an error.

        Raises:
            StoreFull: Nothing was written.
            OSError: The frame may or may not be durable.
        """
        self._unchecked_bytes += len(frame)
        if self._unchecked_bytes >= GROWTH_BYTES:
            self._check_free_space()
        if (missing := offset + len(frame) - self._size) > 0:
            try:
                self._write_at(self._size, bytes(missing + GROWTH_BYTES))
            except OSError as error:
                raise StoreFull(f"cannot extend {self._path}: {error}") from error
            self._size += missing + GROWTH_BYTES
        self._write_at(offset, frame)
        sync_file(self._file.fileno(), is_data_only=True)

    def _write_at(self, offset: int, content: bytes) -> None:
        if offset != self._offset:  # Avoid the system call, which would give up the GIL once more.
            self._file.seek(offset)
        if (written := self._file.write(content)) < len(content):
            raise OSError(errno.ENOSPC, f"wrote only {written} of {len(content)} bytes", str(self._path))
        self._offset = offset + written

    def _check_free_space(self) -> None:
        self._unchecked_bytes = 0
        if shutil.disk_usage(self._path.parent).free < FREE_BYTES_MIN:
            raise StoreFull(f"the disk of {self._path} has less than {FREE_BYTES_MIN >> 20} MiB free")

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()
