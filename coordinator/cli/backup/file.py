"""Read and write backup files with bounded memory.

A masters-only file is the output of `coordinator.core.machine.backup.encode_backup`. A full file wraps that and adds
the user state (all numbers are big-endian):

    file  = "FCFULL" | version u16 | frame with the masters' state | one frame per ExportUsersResponse
    frame = length u32 | inverted length u32 | checksum u64 | payload

Each checksum is the XXH3-64 of the payload, seeded with the previous checksum, so missing or reordered frames are
detected. Users are ordered by key hash. A frame with `through_hash` ends a section, which is the snapshot of one
shard. A file is complete only if its sections cover the whole hash space, so truncation is detected at any offset.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from xxhash import xxh3_64_intdigest

from coordinator.api.v1 import state_pb2
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import CoordinatorError, CorruptData, InvalidRequest, OutcomeUnknown
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.runtime.files import replace_file, sync_directory, touch_private
from coordinator.core.machine.backup import MAGIC as MASTERS_MAGIC
from coordinator.core.machine.backup import Backup, decode_backup

_MAGIC = b"FCFULL"
_PREFIX = _MAGIC + struct.pack(">H", 1)
_FRAME = struct.Struct(">IIQ")
_LENGTH_MASK = 0xFFFF_FFFF

Report = Callable[[str], None]
"""Receives a line of progress."""


def ignore_progress(line: str) -> None:
    """Discard a line of progress."""


@dataclass(frozen=True, slots=True)
class Section:
    """The location of the users with key hashes in [lo, hi)."""

    lo: int
    hi: int
    offset: int
    seed: int
    """Checksum of the preceding frame."""


@dataclass(frozen=True, slots=True)
class BackupFile:
    """A backup file that has been verified completely."""

    path: Path
    masters: Backup
    sections: tuple[Section, ...] = ()
    """Empty for a masters-only backup."""
    users: int = 0
    keys: int = 0

    @property
    def id(self) -> str:
        """The ID by which restoring shards refer to this backup."""
        return self.masters.digest

    def require_user_state(self) -> None:
        """Raise InvalidRequest if this is a masters-only backup."""
        if not self.sections:
            raise InvalidRequest(f"{self.path} is a masters-only backup; use a backup that contains user state")

    def batches(self, lo: int, hi: int) -> Iterator[list[state_pb2.UserItems]]:
        """Yield the users with key hashes in [lo, hi). Raises CorruptData if the file changed since it was verified."""
        with _open(self.path) as file:
            for section in self.sections:
                if section.lo < hi and lo < section.hi:
                    file.seek(section.offset)
                    for batch in _FrameReader(file, self.path, section.seed).section():
                        yield [page for page in batch.users if lo <= key_hash(page.user) < hi]


class FullBackupWriter:
    """Writes a full backup, one section at a time."""

    def __init__(self, file: BinaryIO, masters: bytes) -> None:
        self._file = file
        self._checksum = 0
        self.next_hash = 0
        """Start of the next section; HASH_SPACE once the backup is complete."""
        file.write(_PREFIX)
        self._write(masters)

    def add_section(self, batches: Iterable[state_pb2.ExportUsersResponse]) -> None:
        """Append an export that starts at `next_hash`. After a CoordinatorError, nothing is appended."""
        offset, checksum, end = self._file.tell(), self._checksum, 0
        try:
            for batch in batches:
                self._write(batch.SerializeToString())
                if batch.HasField("through_hash"):
                    end = batch.through_hash + 1
            if not end:
                raise OutcomeUnknown("the export ended before its last batch")
        except CoordinatorError:
            self._file.truncate(self._file.seek(offset))
            self._checksum = checksum
            raise
        self.next_hash = end

    def _write(self, payload: bytes) -> None:
        self._checksum = xxh3_64_intdigest(payload, self._checksum)
        self._file.writelines((_FRAME.pack(len(payload), len(payload) ^ _LENGTH_MASK, self._checksum), payload))


def read_backup(path: Path, report: Report = ignore_progress) -> BackupFile:
    """Verify every byte of a backup file and index its sections.

    Raises:
        CorruptData: The file is truncated, corrupt or not a backup.
        InvalidRequest: The file cannot be read.
    """
    with _open(path) as file:
        prefix = file.read(len(_PREFIX))
        if not prefix.startswith(_MAGIC):
            rest = file.read() if prefix.startswith(MASTERS_MAGIC) else b""
            return BackupFile(path, decode_backup(prefix + rest, str(path)))
        if not _PREFIX.startswith(prefix):
            raise CorruptData(f"{path}: unsupported backup format version; use a newer clusterctl")
        frames = _FrameReader(file, path)
        masters = decode_backup(frames.read(), str(path))
        sections: list[Section] = []
        lo = users = keys = 0
        previous_user = ""
        while lo < HASH_SPACE:
            offset, seed = file.tell(), frames.checksum
            for batch in frames.section():
                report(f"verifying {path.name}: {lo / HASH_SPACE:.0%}, {keys} keys")
                for page in batch.users:
                    users += page.user != previous_user and not page.user.startswith(SYSTEM_PREFIX)
                    keys += len(page.items)
                    previous_user = page.user
            sections.append(Section(lo, batch.through_hash + 1, offset, seed))
            lo = sections[-1].hi
        if file.read(1):
            raise CorruptData(f"{path}: unexpected data after the end of the backup; use another backup")
    return BackupFile(path, masters, tuple(sections), users, keys)


def write_backup(path: Path, write: Callable[[BinaryIO], object], report: Report = ignore_progress) -> BackupFile:
    """Create a private backup file atomically: `write` fills a temporary file, which is synced, verified and renamed.

    Raises:
        CoordinatorError: The backup failed. An existing file at `path` is unchanged.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        touch_private(temporary)
        with temporary.open("wb") as file:
            write(file)
            file.flush()
            os.fsync(file.fileno())
        backup = read_backup(temporary, report)
        replace_file(temporary, path)
        sync_directory(path.parent)
    except OSError as error:
        raise CoordinatorError(f"{path} cannot be written: {error.strerror or error}") from None
    finally:
        temporary.unlink(missing_ok=True)
    return replace(backup, path=path)


@contextmanager
def _open(path: Path) -> Iterator[BinaryIO]:
    try:
        with path.open("rb") as file:
            yield file
    except OSError as error:
        raise InvalidRequest(f"{path} cannot be read: {error.strerror or error}") from None


@dataclass(slots=True)
class _FrameReader:
    file: BinaryIO
    path: Path
    checksum: int = 0

    def read(self) -> bytes:
        offset = self.file.tell()
        length, inverted, checksum = _FRAME.unpack(self._read_exactly(_FRAME.size))
        # Check the length first: a corrupt one could allocate gigabytes.
        if length ^ inverted == _LENGTH_MASK:
            payload = self._read_exactly(length)
            if xxh3_64_intdigest(payload, self.checksum) == checksum:
                self.checksum = checksum
                return payload
        raise CorruptData(f"{self.path}: checksum mismatch at offset {offset}; use another backup")

    def section(self) -> Iterator[state_pb2.ExportUsersResponse]:
        while True:
            batch = state_pb2.ExportUsersResponse.FromString(self.read())
            yield batch
            if batch.HasField("through_hash"):
                return

    def _read_exactly(self, size: int) -> bytes:
        data = self.file.read(size)
        if len(data) < size:
            raise CorruptData(f"{self.path}: truncated after {self.file.tell()} bytes; use another backup")
        return data
