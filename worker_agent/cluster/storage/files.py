"""A store's files: naming, locking, the high-water mark, and crash-safe creation and removal.

    7.sqlite        the database of shard 7; fully built before it gets this name
    7.sqlite-wal    SQLite's write-ahead log (WAL); part of the database
    7.sqlite-shm    SQLite's WAL index; disposable
    7.sqlite-mark   the high-water mark; locked while the store is open
    7.sqlite-log    a link to a commit log with records that the database lacks (commit_loop.py); rare
    7.sqlite-new    a database under construction; disposable
    7.sqlite-purged a link to the database that a purge replaces (purge.py); disposable
    7.sqlite-again  a WAL copy under construction (reopen.py); disposable

**The high-water mark.** SQLite applies the WAL up to the first invalid frame and silently drops the rest. That is right
for a torn write, but a flipped bit or a missing file would lose acknowledged records unnoticed. So after each durable
operation the mark records the last sequence, the highest epoch, and whether the store is complete. It is written
without a sync, which takes about a microsecond. It may be stale after power loss, but it never overstates what was
durable, so a store that is behind its mark is corrupt. Operations that remove records (truncating, restarting a copy)
first lower the mark and sync it. An unreadable mark is ignored.

The same file records how far the write buffer has applied the log. A killed process thus still knows which records were
committed, which is how it recognizes a peer that was restored from an old disk image.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO, NamedTuple
from zlib import crc32

from coordinator.common.model.errors import CorruptData, DefiniteError
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.runtime.files import replace_file, sync_directory, sync_file, write_durably
from coordinator.common.runtime.lock import lock_file

ADVICE = "the replica will be rebuilt from another copy"
"""Appended to corruption errors."""

SUFFIX = ".sqlite"
UNFINISHED = "unfinished"
"""Marker file that stays in a set-aside directory until all stores have been moved there."""

_CONTENT = struct.Struct("<4sQQQ?")
_APPLIED = struct.Struct("<IQ")
_CHECKSUM = struct.Struct("<I")
_APPLIED_OFFSET = _CONTENT.size + _CHECKSUM.size
_MARK_FILE_BYTES = _APPLIED_OFFSET + _APPLIED.size + _CHECKSUM.size
_MAGIC = b"mrk1"


_log = logging.getLogger(__name__)


class StoreInUse(DefiniteError):
    """The store is already open, in this process or another."""

    GRPC_STATUS = "FAILED_PRECONDITION"


def corruption_error(path: Path, problem: str) -> CorruptData:
    """Build the error for a corrupt store."""
    return CorruptData(f"{path}: {problem}", ADVICE)


class CorruptIndex(CorruptData):
    """An index does not match its table, from which it can be rebuilt."""


def describe_row(user: bytes, key: bytes) -> str:
    """Describe a row for an error message. System keys are not named: an operator cannot overwrite or delete them."""
    if key.startswith(SYSTEM_PREFIX.encode()):
        return f"an internal row of user {user!r}"
    return f"key {key!r} of user {user!r}"


def store_path(directory: Path, shard_id: int) -> Path:
    """Return the path of a shard's database."""
    return directory / f"{shard_id}{SUFFIX}"


def link_commit_log(log_path: Path, path: Path) -> None:
    """Durably attach a commit log to the closed store at `path`. A hard link works on a full disk. Raises OSError."""
    link = sidecar_path(path, "log")
    # An existing link means that the store has not been opened since, so no later log has records for it.
    if log_path.exists() and not link.exists():
        try:
            os.link(log_path, link)
        except OSError:
            write_durably(link, log_path.read_bytes())
    sync_directory(path.parent)


def sidecar_path(path: Path, suffix: str) -> Path:
    """Return the path of one of a database's companion files, such as `wal`, `shm` or `mark`."""
    return path.with_name(f"{path.name}-{suffix}")


class Mark(NamedTuple):
    """The high-water mark: a position that is known to have been durable."""

    last: int = 0
    last_epoch: int = 0
    epoch_seen: int = 0
    is_complete: bool = False


class MarkFile:
    """The high-water mark file, which also locks the store until `close`."""

    def __init__(self, path: Path) -> None:
        """Open and lock the mark of the database at `path`. Raises StoreInUse or OSError."""
        self._mapping: mmap.mmap | None = None
        mark_path = sidecar_path(path, "mark")
        self._file: BinaryIO = os.fdopen(
            os.open(mark_path, os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0), 0o600), "r+b", buffering=0
        )
        try:
            lock_file(self._file)
        except OSError:
            self._file.close()
            raise StoreInUse(f"{path} is already open in this process or another; close it first") from None

    @property
    def is_mapped(self) -> bool:
        """Whether the file can be written without a system call, as the event loop requires."""
        return self._mapping is not None

    def map(self) -> None:
        """Map the file into memory, as SQLite does with its WAL index. Raises OSError."""
        if self._mapping is None:
            # Allocate the space now. A write to the mapping could not report a full disk.
            while (missing := _MARK_FILE_BYTES - self._file.seek(0, os.SEEK_END)) > 0:
                self._file.write(bytes(missing))
            self._mapping = mmap.mmap(self._file.fileno(), _MARK_FILE_BYTES)

    def read(self) -> Mark:
        """Return the mark, or an empty one if the file is invalid."""
        magic, *fields = _CONTENT.unpack(self._read(0, _CONTENT.size))
        return Mark(*fields) if magic == _MAGIC else Mark()

    def write(self, mark: Mark, *, sync: bool = False) -> None:
        """Overwrite the mark with one small write, which a process crash cannot tear."""
        self._file.seek(0)
        self._file.write(_with_checksum(_CONTENT.pack(_MAGIC, *mark)))
        if sync:
            sync_file(self._file.fileno())

    def write_mapped(self, mark: Mark) -> None:
        """Overwrite the mark through the mapping."""
        assert self._mapping is not None
        self._mapping[:_APPLIED_OFFSET] = _with_checksum(_CONTENT.pack(_MAGIC, *mark))

    def read_applied(self, log_token: int) -> int:
        """Return the applied sequence recorded for this log token, or 0."""
        token, applied = _APPLIED.unpack(self._read(_APPLIED_OFFSET, _APPLIED.size))
        return applied if token == log_token else 0

    def write_applied(self, log_token: int, applied: int) -> None:
        """Record the write buffer's applied sequence, through the mapping."""
        assert self._mapping is not None
        self._mapping[_APPLIED_OFFSET:] = _with_checksum(_APPLIED.pack(log_token, applied))

    def _read(self, offset: int, size: int) -> bytes:
        """Return checksummed content, or zeros if it is invalid."""
        self._file.seek(offset)
        data = self._file.read(size + _CHECKSUM.size)
        return data[:size] if data == _with_checksum(data[:size]) else bytes(size)

    def close(self) -> None:
        """Release the lock."""
        if self._mapping is not None:
            self._mapping.close()
        self._file.close()


def _with_checksum(content: bytes) -> bytes:
    return content + _CHECKSUM.pack(crc32(content))


def publish(new_path: Path, path: Path) -> None:
    """Durably rename a finished database into place. It must be closed and have no WAL. Raises OSError."""
    descriptor = os.open(new_path, os.O_RDWR | getattr(os, "O_BINARY", 0))
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
    # Remove the leftovers of an earlier store, or SQLite would apply its WAL to the new database.
    for suffix in ("wal", "shm", "mark", "log"):
        sidecar_path(path, suffix).unlink(missing_ok=True)
    sync_directory(path.parent)
    replace_file(new_path, path)
    sync_directory(path.parent)


def remove_files(path: Path) -> None:
    """Remove a database and its companion files, except the mark. A crash leaves the store either intact or gone."""
    old_path = sidecar_path(path, "old")
    # Rename the database first. Without its WAL it would look valid but lack recent commits.
    with contextlib.suppress(FileNotFoundError):
        replace_file(path, old_path)
        sync_directory(path.parent)
    temporary = ("again", "new", "new-journal", "new-wal", "new-shm", "new-mark", "purged")
    for suffix in ("wal", "shm", "log", *temporary, "old"):
        sidecar_path(path, suffix).unlink(missing_ok=True)
    sync_directory(path.parent)


def prepare_set_aside_directory(directory: Path, restored_cluster_id: str) -> Path | None:
    """Return the directory for stores that a restored cluster does not know about.

    Given a cluster id, creates the directory. Otherwise returns one that a crashed process left unfinished, or None.
    Call before joining the cluster; afterwards these stores look like ordinary removed replicas.
    """
    if not restored_cluster_id:
        return next((mark.parent for mark in sorted(directory.glob(f"before-*/{UNFINISHED}"))), None)
    aside = directory / f"before-{restored_cluster_id}"
    aside.mkdir(parents=True, exist_ok=True)
    (aside / UNFINISHED).touch()
    sync_directory(aside)
    sync_directory(directory)
    return aside


def set_all_aside(paths: Iterable[Path], directory: Path) -> None:
    """Move closed stores into the directory from `prepare_set_aside_directory`, logging each one.

    A store that cannot be moved stays in place and is retried at the next start.
    """
    failures = 0
    for path in paths:
        try:
            if set_aside(path, directory):
                _log.warning(
                    "%s is not assigned to this worker in the restored cluster; kept in %s", path.name, directory
                )
        except (OSError, StoreInUse) as error:
            failures += 1
            _log.error("cannot set %s aside: %s", path, error)
    for log in directory.parent.glob("*-wal"):
        # Finish a move that crashed between renaming the database and renaming its WAL.
        name = log.name.removesuffix("-wal")
        if not (directory.parent / name).exists() and (directory / name).exists():
            replace_file(log, directory / log.name)
    if not failures:
        (directory / UNFINISHED).unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # Remove the directory only if it is empty.
            directory.rmdir()


def set_aside(path: Path, directory: Path) -> bool:
    """Move a closed store into `directory`. Returns False if that already has a store of the same name.

    Raises StoreInUse or OSError.
    """
    kept_path = directory / path.name
    mark_file = MarkFile(path)
    try:
        if kept_path.exists():
            return False
        link_commit_log(sidecar_path(path, "log"), kept_path)
        # A crash between the renames leaves the WAL behind. That is safe: a WAL is deleted only with its database.
        replace_file(path, kept_path)
        with contextlib.suppress(FileNotFoundError):
            replace_file(sidecar_path(path, "wal"), sidecar_path(kept_path, "wal"))
    finally:
        mark_file.close()
    replace_file(sidecar_path(path, "mark"), sidecar_path(kept_path, "mark"))
    remove_files(path)
    sync_directory(directory)
    return True
