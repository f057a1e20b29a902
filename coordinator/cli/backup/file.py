"""Read and write backup files with bounded memory.

A masters-only file is the output of `coordinator.core.machine.backup.encode_backup`. A full file wraps that and adds
the user state (all numbers are big-endian):

    file  = "FCBACK" | version u16 | frame with the masters' state | one frame per ExportUsersResponse
    frame = length u32 | inverted length u32 | checksum u64 | payload

Each checksum is the XXH3-64 of the payload, seeded with the previous checksum, so missing or reordered frames are
detected. Users are ordered by key hash. A frame with `through_hash` ends a section, which is the snapshot of one
shard. A file is complete only if its sections cover the whole hash space, so truncation is detected at any offset.

Each payload is compressed with Zstandard. A *partial* backup has frames with `gaps`.

Either kind of file may be encrypted with age. An encrypted stream cannot seek, so a section whose export was
interrupted stays in the file. It ends with a frame whose payload is one zero byte, and readers skip it.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO

import psutil
from xxhash import xxh3_64_intdigest

from coordinator.api.v1 import state_pb2
from coordinator.cli.backup import encryption
from coordinator.cli.backup.encryption import Identity, Recipient
from coordinator.cli.backup.gaps import missing_shards, summarize_gaps
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    InvalidRequest,
    OutcomeUnknown,
)
from coordinator.common.model.keys import is_reserved
from coordinator.common.runtime.files import replace_file, sync_directory, sync_file, touch_private
from coordinator.core.machine.backup import MAGIC as MASTERS_MAGIC
from coordinator.core.machine.backup import Backup, decode_backup
from coordinator.features.backups.location import PARTIAL_SUFFIX

_MAGIC = b"FCBACK"
_PREFIX = _MAGIC + struct.pack(">H", 1)
_FRAME = struct.Struct(">IIQ")
_LENGTH_MASK = 0xFFFF_FFFF
_ABANDONED = b"\0"
"""Not a valid protobuf message."""
_SKIP_BYTES_MAX = 1 << 20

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
    identities: Sequence[Identity] = field(default=(), repr=False)
    """The keys that decrypt the file; empty if it is not encrypted."""
    sections: tuple[Section, ...] = ()
    """Empty for a masters-only backup."""
    users: int = 0
    keys: int = 0
    gaps: tuple[state_pb2.ExportGap, ...] = ()
    """What it lacks, because the only copy was corrupt or unavailable."""
    is_authentic: bool = False
    """Whether its origin was checked too."""

    @property
    def warnings(self) -> list[str]:
        """The lines that every restore of it must show."""
        lines = [] if self.is_authentic else ["note: the backup is intact, but who wrote it was not checked"]
        if self.gaps:
            lines.append(f"warning: the backup is partial, and lacks {summarize_gaps(self.gaps)}")
        return lines

    @property
    def id(self) -> str:
        """The ID by which restoring shards refer to this backup."""
        return self.masters.digest

    def require_shards(self, lo: int = 0, hi: int = HASH_SPACE, *, otherwise: str = "") -> None:
        """Raise InvalidRequest unless it has the shards of the key hashes in [lo, hi). `otherwise` is more advice."""
        self.require_user_state()
        missing = summarize_gaps(missing_shards(self.gaps, lo, hi))
        if missing:
            advice = "use a complete backup (see `clusterctl backup list` and --name)"
            if otherwise:
                advice += f", or {otherwise}"
            raise InvalidRequest(f"{self.path.name} lacks {missing}; {advice}")

    def require_user_state(self) -> None:
        """Raise InvalidRequest if this is a masters-only backup."""
        if not self.sections:
            raise InvalidRequest(f"{self.path} is a masters-only backup; use a backup that contains user state")


class UserReader:
    """Reads ranges of users. Ask for them in ascending order, because going back reads the file from its start."""

    def __init__(self, backup: BackupFile) -> None:
        self._backup = backup
        self._opened = ExitStack()
        self._frames: _FrameReader | None = None

    def close(self) -> None:
        """Close the file."""
        self._opened.close()

    def batches(self, lo: int, hi: int) -> Iterator[list[state_pb2.UserItems]]:
        """Yield the users with key hashes in [lo, hi). Raises CorruptData if the file changed since it was verified."""
        path = self._backup.path
        for section in self._backup.sections:
            if section.lo < hi and lo < section.hi:
                if self._frames is None or self._frames.offset > section.offset:
                    self.close()
                    file = self._opened.enter_context(_open(path, self._backup.identities))
                    self._frames = _FrameReader(file, path)
                self._frames.skip_to(section)
                for batch in self._frames.section():
                    yield [page for page in batch.users if lo <= key_hash(page.user) < hi]


class FullBackupWriter:
    """Writes a full backup, one section at a time."""

    def __init__(self, file: BinaryIO, masters: bytes) -> None:
        self._file = file
        self._checksum = 0
        self.size_bytes = 0
        self.next_hash = 0
        """Start of the next section; HASH_SPACE once the backup is complete."""
        file.write(_PREFIX)
        self._write(masters)

    def add_section(self, batches: Iterable[state_pb2.ExportUsersResponse]) -> None:
        """Append an export that starts at `next_hash`. After a CoordinatorError, it can be repeated."""
        try:
            for batch in batches:
                self._write(batch.SerializeToString())
                if batch.HasField("through_hash"):
                    self.next_hash = batch.through_hash + 1
                    return
            raise OutcomeUnknown("the export ended before its last batch")
        except CoordinatorError:
            self._write(_ABANDONED)
            raise

    def _write(self, content: bytes) -> None:
        payload = zstd.compress(content)
        self._checksum = xxh3_64_intdigest(payload, self._checksum)
        self.size_bytes += _FRAME.size + len(payload)
        self._file.writelines((_FRAME.pack(len(payload), len(payload) ^ _LENGTH_MASK, self._checksum), payload))


def read_backup(path: Path, report: Report = ignore_progress, identity_path: Path | None = None) -> BackupFile:
    """Verify every byte of a backup file and index its sections.

    Raises:
        CorruptData: The file is truncated, corrupt, of an unknown format or not a backup.
        InvalidRequest: The file cannot be read, or the private keys in `identity_path` do not fit it.
    """
    return _verify(path, encryption.read_identities(identity_path) if identity_path else (), report)


def _verify(path: Path, identities: Sequence[Identity], report: Report) -> BackupFile:
    with _open(path, identities) as file:
        prefix = file.read(len(_PREFIX))
        if not prefix.startswith(_MAGIC):
            rest = file.read() if prefix.startswith(MASTERS_MAGIC) else b""
            return BackupFile(path, decode_backup(prefix + rest, str(path)), identities)
        if not _PREFIX.startswith(prefix):
            raise CorruptData(f"{path}: unsupported backup format version; use a newer clusterctl")
        frames = _FrameReader(file, path, offset=len(prefix))
        masters = decode_backup(frames.read(), str(path))
        sections: list[Section] = []
        gaps: list[state_pb2.ExportGap] = []
        lo = users = keys = 0
        while lo < HASH_SPACE:
            offset, seed, before = frames.offset, frames.checksum, (users, keys)
            previous_user, hi = "", 0
            section_gaps: list[state_pb2.ExportGap] = []
            for batch in frames.section():
                section_gaps += map(deepcopy, batch.gaps)  # The original would keep its whole batch in memory.
                report(f"verifying {path.name}: {lo / HASH_SPACE:.0%}, {keys} keys")
                for page in batch.users:
                    users += page.user != previous_user and not is_reserved(page.user)
                    keys += len(page.items)
                    previous_user = page.user
                if batch.HasField("through_hash"):
                    hi = batch.through_hash + 1
            if hi:
                sections.append(Section(lo, hi, offset, seed))
                gaps += section_gaps
                lo = hi
            else:
                users, keys = before
        if file.read(1):
            raise CorruptData(f"{path}: unexpected data after the end of the backup; use another backup")
    return BackupFile(
        path,
        masters,
        identities,
        sections=tuple(sections),
        users=users,
        keys=keys,
        gaps=tuple(gaps),
    )


def write_backup(
    path: Path, write: Callable[[BinaryIO], object], recipients: Sequence[Recipient], report: Report = ignore_progress
) -> BackupFile:
    """Create a private backup file atomically: `write` fills a temporary file, which is synced, verified and renamed.

    With `recipients`, the file is encrypted to them, and to a key that exists only in memory and verifies the file.
    A partial backup gets another name, so that it never replaces a complete one.

    Raises:
        CoordinatorError: The backup failed. An existing file at `path` is unchanged.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    recipient, identity = encryption.temporary_key()
    try:
        _delete_leftovers(path)
        temporary.unlink(missing_ok=True)  # An existing file would keep its permissions.
        touch_private(temporary, exist_ok=False)
        with temporary.open("wb") as file:
            with encryption.encrypting(file, [*recipients, recipient]) if recipients else nullcontext(file) as stream:
                write(stream)
            file.flush()
            sync_file(file.fileno())
        backup = _verify(temporary, [identity] if recipients else (), report)
        if backup.gaps:
            path = path.with_stem(path.stem + PARTIAL_SUFFIX)
        replace_file(temporary, path)
        sync_directory(path.parent)
    except OSError as error:
        raise CoordinatorError(f"{path} cannot be written: {error.strerror or error}") from None
    finally:
        temporary.unlink(missing_ok=True)
    return replace(backup, path=path)


def _delete_leftovers(path: Path) -> None:
    """Delete the temporary files of the commands that were killed while they wrote to `path`."""
    for leftover in path.parent.glob(".*.tmp"):
        process_id = leftover.stem.removeprefix(f".{path.name}.")
        if process_id.isdecimal() and not psutil.pid_exists(int(process_id)):
            with suppress(OSError):  # It may belong to another account.
                leftover.unlink()


@contextmanager
def _open(path: Path, identities: Sequence[Identity]) -> Iterator[BinaryIO]:
    try:
        with path.open("rb") as file:
            is_encrypted = encryption.is_encrypted(file)
            if is_encrypted and not identities:
                raise InvalidRequest(f"{path} is encrypted; name a file with its private key with --identity FILE")
            if identities and not is_encrypted:
                raise InvalidRequest(f"{path} is not an encrypted backup; omit --identity only if you made it yourself")
            with encryption.decrypting(file, identities, str(path)) if identities else nullcontext(file) as stream:
                yield stream
    except OSError as error:
        raise InvalidRequest(f"{path} cannot be read: {error.strerror or error}") from None


@dataclass(slots=True)
class _FrameReader:
    file: BinaryIO
    path: Path
    offset: int = 0
    checksum: int = 0

    def skip_to(self, section: Section) -> None:
        while self.offset < section.offset:
            self._read_exactly(min(section.offset - self.offset, _SKIP_BYTES_MAX))
        self.checksum = section.seed

    def read(self) -> bytes:
        offset = self.offset
        length, inverted, checksum = _FRAME.unpack(self._read_exactly(_FRAME.size))
        # Check the length first: a corrupt one could allocate gigabytes.
        if length ^ inverted == _LENGTH_MASK:
            payload = self._read_exactly(length)
            if xxh3_64_intdigest(payload, self.checksum) == checksum:
                self.checksum = checksum
                with suppress(zstd.ZstdError):
                    return zstd.decompress(payload)
        raise CorruptData(f"{self.path}: checksum mismatch at offset {offset}; use another backup")

    def section(self) -> Iterator[state_pb2.ExportUsersResponse]:
        while (payload := self.read()) != _ABANDONED:
            batch = state_pb2.ExportUsersResponse.FromString(payload)
            yield batch
            if batch.HasField("through_hash"):
                return

    def _read_exactly(self, size: int) -> bytes:
        data = self.file.read(size)
        self.offset += len(data)
        if len(data) < size:
            raise CorruptData(f"{self.path}: truncated after {self.offset} bytes; use another backup")
        return data
