"""A store's SQLite database: schema, connections, durability and error translation.

Each database has exactly one writing connection. The event loop reads through a separate connection.

**Layout.** A value should take about its own size on disk.
- `entries` has a rowid. In a table without one, a row over 1 KB moves to an overflow page, however little of that page
  it fills. The other tables have short rows, or a rowid already.
- `value` is the last column, so that reading the others does not walk through a large value's overflow pages.
- Pages have 4 KiB. A row of just over half a page shares it only with smaller rows, so many equal values of 2 KB take
  twice their size. Pages of 1 KiB would move that case to 500 bytes, and make `shrink` up to 16 times slower.

**Durability.** `DatabaseWriter` picks one of two `synchronous` levels for each transaction:
- FULL syncs the *entire* write-ahead log (WAL) before the commit returns, so all earlier commits become durable too. It
  is used for log records, epochs and the end of a copy.
- NORMAL does not sync. It is used for applied and copied rows, which readers see immediately.

After power loss, SQLite applies the WAL up to the first frame with a bad running checksum. It thus recovers a *prefix*
of the commits that includes the last FULL one. A lost NORMAL commit loses its rows and its `applied` update together,
so they are reapplied from the durable log records.

**Checkpoints.** SQLite syncs the WAL before writing to the database, the database before reusing the WAL, and the new
WAL header before its first frame. All three hold at FULL and NORMAL and none at OFF, so a live store never uses OFF.
`DatabaseWriter` runs the checkpoints, because automatic ones hide their errors. On macOS, `fullfsync` makes all of
these syncs flush the drive's cache.

**Failures.** After a failed fsync the disk contents are unknown: the kernel drops the dirty pages and the next fsync
reports success. The writer then rejects all transactions until the store is reopened (reopen.py). A full disk raises
StoreFull and changes nothing, so the call can be retried.
"""

from __future__ import annotations

import errno
import secrets
import shutil
import sqlite3
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, fields
from functools import cache
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Any
from zlib import crc32

from google.protobuf.message import DecodeError

from coordinator.common.model.keys import HASH_SPACE
from coordinator.common.runtime.files import PRIVATE_FILE_MODE
from worker_agent.cluster.storage.codec import size_proof, to_stored, user_hash
from worker_agent.cluster.storage.files import CorruptIndex, corruption_error, sidecar_path
from worker_agent.cluster.storage.interface import LogRecord, StoreFull
from worker_agent.cluster.storage.key_index import INDEX_SCHEMA
from worker_agent.cluster.storage.space import require_space

FORMAT_VERSION = 1
FREE_BYTES_MIN = 1 << 20
"""A disk with less free space counts as full, and generic I/O errors on it are reported as StoreFull."""

BATCH_SIZES = (64, 8, 1)
"""Rows per statement. A few fixed sizes keep the prepared statements cached. Batching matters because each statement
releases the GIL, which costs more than a row.
"""

BULK_RECORD_BYTES = 128 << 10
BULK_WEIGHT = 4
"""Factor by which the pages of a record of BULK_RECORD_BYTES or more count towards the checkpoint threshold.

Large writes thus trigger checkpoints sooner, which keeps each checkpoint short.
"""

SHRINK_PAGES = 1_024
"""Maximum free pages that one `shrink` call returns to the file system. The shard's writes wait for the call."""
READERS_WAIT_MS = 50
"""How long emptying the WAL waits for readers. Only an export reads for longer."""

FLUSH_CHECKPOINT_PAGES = 256
"""WAL size, in pages, that triggers a checkpoint after a buffer flush, unless `checkpoint_pages` is lower.

Flushes are rare and large, so a longer WAL would save few writes. It would only take space in every store.
"""

SCHEMA = """
CREATE TABLE meta(
    id INTEGER PRIMARY KEY CHECK (id = 1), format INTEGER, shard_id INTEGER, lo INTEGER, through INTEGER,
    epoch_seen INTEGER, applied INTEGER, applied_epoch INTEGER, is_complete INTEGER, copy_start INTEGER,
    copy_cursor BLOB, copy_read_at INTEGER, users INTEGER, rows INTEGER, bytes INTEGER, tombstones INTEGER,
    digest INTEGER, requests INTEGER, newest_ms INTEGER, crc INTEGER);
CREATE TABLE entries(
    hash INTEGER NOT NULL, user BLOB NOT NULL, key BLOB NOT NULL, version INTEGER NOT NULL, digest INTEGER NOT NULL,
    value BLOB, PRIMARY KEY (hash, user, key));
CREATE INDEX tombstones ON entries(hash, user, key) WHERE value IS NULL;
CREATE TABLE users(
    hash INTEGER, user BLOB, keys INTEGER NOT NULL, bytes INTEGER NOT NULL, digest INTEGER NOT NULL,
    proof INTEGER NOT NULL, PRIMARY KEY (hash, user)) WITHOUT ROWID;
CREATE TABLE requests(
    hash INTEGER, user BLOB, request_id BLOB, version INTEGER NOT NULL, time_ms INTEGER NOT NULL,
    digest INTEGER NOT NULL, PRIMARY KEY (hash, user, request_id)) WITHOUT ROWID;
CREATE INDEX requests_by_time ON requests(time_ms, version);
CREATE TABLE log(
    sequence INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, time_ms INTEGER NOT NULL, payload BLOB NOT NULL,
    crc INTEGER NOT NULL);
CREATE TABLE unpurged(user BLOB PRIMARY KEY, sequence INTEGER NOT NULL) WITHOUT ROWID;
"""
"""`unpurged` lists the erased users whose bytes may remain in the file. An empty name stands for any user."""

_SYNC_FAILED = {sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC}
_CORRUPT_INDEX = 779
"""SQLITE_CORRUPT_INDEX, which Python defines only with a recent SQLite."""
_NO_SPACE = {errno.ENOSPC, errno.EDQUOT} if hasattr(errno, "EDQUOT") else {errno.ENOSPC}
_NOT_CORRUPTION = {
    sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_NOMEM, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_NOLFS,
    sqlite3.SQLITE_INTERRUPT,
}  # fmt: skip


class SyncFailed(OSError):
    """An fsync failed. The disk contents are unknown until the store is reopened."""


@dataclass(frozen=True, slots=True)
class Meta:
    """The single row of the `meta` table, without its checksum. Hashes and digests are in stored (signed) form."""

    format: int
    shard_id: int
    lo: int
    through: int
    """Last key hash of the range."""
    epoch_seen: int = 0
    applied: int = 0
    applied_epoch: int = 0
    is_complete: int = 1
    copy_start: int = 0
    copy_cursor: bytes = b""
    copy_read_at: int = 0
    users: int = 0
    rows: int = 0
    bytes: int = 0
    tombstones: int = 0
    digest: int = -(1 << 63)
    requests: int = 0
    newest_ms: int = 0
    """Latest time of any applied record. Request ids expire relative to it."""


def new_meta(shard_id: int, lo: int, hi: int) -> Meta:
    """Return the metadata of an empty store. Raises ValueError for an invalid hash range."""
    if not 0 <= lo < hi <= HASH_SPACE:
        raise ValueError(f"shard {shard_id} cannot have the range {lo:#x} to {hi:#x}")
    return Meta(FORMAT_VERSION, shard_id, to_stored(lo), to_stored(hi - 1))


_META_FIELDS = tuple(field.name for field in fields(Meta))
_META_COLUMNS = ", ".join(_META_FIELDS)
_meta_values = attrgetter(*_META_FIELDS)
_META_INSERT = f"INSERT OR REPLACE INTO meta(id, {_META_COLUMNS}, crc) VALUES (1{', ?' * (len(_META_FIELDS) + 1)})"


def write_meta(connection: sqlite3.Connection, meta: Meta) -> None:
    """Replace the metadata row. Call inside a transaction."""
    values = _meta_values(meta)
    connection.execute(_META_INSERT, (*values, crc32(repr(values).encode())))


def read_meta(connection: sqlite3.Connection, path: Path) -> Meta:
    """Read and verify the metadata row. Raises CorruptData."""
    row = connection.execute(f"SELECT {_META_COLUMNS}, crc FROM meta").fetchone()
    if row is None or crc32(repr(row[:-1]).encode()) != row[-1]:
        raise corruption_error(path, "table meta does not match its checksum")
    meta = Meta(*row[:-1])
    if meta.format != FORMAT_VERSION:
        raise corruption_error(path, f"unsupported format {meta.format}, this version reads {FORMAT_VERSION}")
    return meta


def execute_batched(connection: sqlite3.Connection, template: str, rows: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Run a statement with `rows` in place of the `{}` in `VALUES {}`, and return all result rows."""
    results: list[Any] = []
    first = 0
    for count in BATCH_SIZES:
        while len(rows) - first >= count:
            parameters = tuple(chain.from_iterable(rows[first : first + count]))
            results += connection.execute(_fill_template(template, len(rows[0]), count), parameters)
            first += count
    return results


@cache
def _fill_template(template: str, columns: int, count: int) -> str:
    return template.format(", ".join([f"({', '.join('?' * columns)})"] * count))


def renew_log_token(connection: sqlite3.Connection) -> int:
    """Store and return a new log token (commit_log.py). It commits or rolls back with the current transaction."""
    token = 1 + secrets.randbelow((1 << 31) - 1)
    connection.execute(f"PRAGMA user_version={token}")
    return token


def count_free_bytes(connection: sqlite3.Connection) -> int:
    """Return the size of the database's unused pages."""
    pages: int = connection.execute("PRAGMA freelist_count").fetchone()[0]
    return pages << 12


class translate_errors:
    """Translate SQLite and decoding errors to CorruptData, StoreFull or OSError. Programming errors pass through."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        if isinstance(error, sqlite3.Error):
            raise translate_sqlite_error(self._path, error) from error
        if isinstance(error, struct.error | DecodeError | UnicodeDecodeError | TypeError):
            # A stored value has a type or shape that the store never writes.
            raise corruption_error(self._path, f"a row cannot be read: {error}") from error
        if isinstance(error, OSError) and error.errno in _NO_SPACE:
            raise _store_full(self._path) from error


def translate_sqlite_error(path: Path, error: sqlite3.Error) -> Exception:
    """Return the store exception that corresponds to an SQLite error."""
    code = getattr(error, "sqlite_errorcode", None)
    if code is None:
        return error  # Without an error code, this is a misuse of the Python API.
    match code & 0xFF:
        case sqlite3.SQLITE_FULL:
            return _store_full(path)
        case sqlite3.SQLITE_IOERR if code in _SYNC_FAILED:
            return SyncFailed(errno.EIO, f"fsync failed ({error}); the store will be reopened", str(path))
        case sqlite3.SQLITE_IOERR if _is_disk_full(path):
            return _store_full(path)
        case sqlite3.SQLITE_CORRUPT if code == _CORRUPT_INDEX:
            return CorruptIndex(f"{path}: an index does not match its table")
        case primary if primary in _NOT_CORRUPTION:
            return OSError(errno.EIO, f"{error} ({error.sqlite_errorname})", str(path))
    return corruption_error(path, f"{error} ({error.sqlite_errorname})")


def _store_full(path: Path) -> StoreFull:
    return StoreFull(f"{path}: the disk is full and the write was rolled back; free up space and try again")


def check_free_space(path: Path) -> None:
    """Raise StoreFull if the disk is nearly full, even though a small write might still fit in an existing file."""
    if _is_disk_full(path):
        raise _store_full(path)


def has_space_for_copy(path: Path) -> bool:
    """Return whether the disk has space for a second copy of the store, as a split or merge requires."""
    try:
        require_space(path, path.stat().st_size)
    except OSError, StoreFull:
        return False
    return True


def _is_disk_full(path: Path) -> bool:
    try:
        return shutil.disk_usage(path.parent).free < FREE_BYTES_MIN
    except OSError:
        return False


def connect_reader(path: Path) -> sqlite3.Connection:
    """Open a read-only connection, for use by one thread at a time. Raises sqlite3.Error."""
    connection = sqlite3.connect(
        f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None, check_same_thread=False
    )
    # Every commit empties a reader's cache, so it only has to hold the upper levels of the trees.
    try:
        connection.executescript(
            "PRAGMA query_only=ON; PRAGMA cell_size_check=ON; PRAGMA trusted_schema=OFF; PRAGMA cache_size=-256"
        )
    except BaseException:
        connection.close()
        raise
    return connection


def connect_writer(path: Path) -> sqlite3.Connection:
    """Open the writing connection to an existing database. Raises sqlite3.Error."""
    connection = sqlite3.connect(
        f"{path.absolute().as_uri()}?mode=rw", uri=True, isolation_level=None, check_same_thread=False
    )
    try:
        connection.executescript(
            "PRAGMA wal_autocheckpoint=0; PRAGMA secure_delete=OFF; PRAGMA fullfsync=ON;"
            "PRAGMA cell_size_check=ON; PRAGMA trusted_schema=OFF; PRAGMA temp_store=MEMORY; PRAGMA cache_size=-8192"
        )
        if connection.execute("PRAGMA journal_mode=WAL").fetchone()[0] != "wal":
            raise OSError(errno.ENOTSUP, "the file system does not support SQLite's write-ahead log", str(path))
        connection.executescript("PRAGMA synchronous=NORMAL")
        connection.create_function("size_proof", 5, size_proof, deterministic=True)
        connection.create_function("user_hash", 1, user_hash, deterministic=True)
    except BaseException:
        connection.close()
        raise
    return connection


def make_database(new_path: Path, meta: Meta) -> sqlite3.Connection:
    """Create a database under a temporary name, with no syncs and no WAL. Finish with `finalize_database`."""
    for leftover in (new_path, new_path.with_name(new_path.name + "-journal")):
        leftover.unlink(missing_ok=True)
    new_path.touch(PRIVATE_FILE_MODE)
    connection = sqlite3.connect(
        f"{new_path.absolute().as_uri()}?mode=rwc", uri=True, isolation_level=None, check_same_thread=False
    )
    try:
        connection.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=MEMORY; PRAGMA auto_vacuum=INCREMENTAL")
        connection.executescript(f"BEGIN; {SCHEMA} {INDEX_SCHEMA} COMMIT")
        renew_log_token(connection)
        write_meta(connection, meta)
    except BaseException:
        connection.close()
        raise
    return connection


def finalize_database(connection: sqlite3.Connection) -> None:
    """Switch a new database to WAL mode, which persists in the file, and close it. The caller must sync it."""
    connection.execute("PRAGMA journal_mode=WAL")
    connection.close()


class DatabaseWriter:
    """Runs transactions and checkpoints on the writing connection."""

    def __init__(self, path: Path, connection: sqlite3.Connection, checkpoint_pages: int) -> None:
        self._path = path
        self._connection = connection
        self._is_released = False
        self._checkpoint_pages = checkpoint_pages
        self._is_sync_full = False
        wal_path = sidecar_path(path, "wal")
        self._pages = wal_path.stat().st_size >> 12 if wal_path.exists() else 0
        """A generous estimate of the pages in the WAL, including any left by a crash."""
        self._failure: SyncFailed | None = None

    @property
    def connection(self) -> sqlite3.Connection:
        """The writing connection, reopened if it was released."""
        if self._is_released:
            self._connection = connect_writer(self._path)
            self._is_released = self._is_sync_full = False
        return self._connection

    def release(self) -> None:
        """Close the connection until it is next needed. A reader must be open, or this would checkpoint."""
        if self._failure is None:
            self._connection.close()
            self._is_released = True

    @property
    def has_failed(self) -> bool:
        """Whether an fsync has failed."""
        return self._failure is not None

    @contextmanager
    def transaction(self, *, is_durable: bool, pages: int | None = None) -> Iterator[sqlite3.Connection]:
        """Run an atomic transaction. `pages` estimates the pages that it changes; the default is one per row."""
        with self.writing():
            yield from self._run(is_durable, pages)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Translate the errors of a block, and remember a failed fsync."""
        if self._failure is not None:
            raise SyncFailed(*self._failure.args)
        try:
            with translate_errors(self._path):
                yield
        except SyncFailed as error:
            self._failure = error
            raise

    def _run(self, is_durable: bool, pages: int | None) -> Iterator[sqlite3.Connection]:
        connection = self.connection
        if is_durable is not self._is_sync_full:
            # Use a script: this pragma acts when it is prepared, so rerunning a cached statement would do nothing.
            connection.executescript(f"PRAGMA synchronous={'FULL' if is_durable else 'NORMAL'}")
            self._is_sync_full = is_durable
        changes = connection.total_changes
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield connection
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise
        self._pages += 2 + (connection.total_changes - changes if pages is None else pages)
        # The cache keeps a transaction from writing a page twice. Between them, the operating system's is enough.
        connection.executescript("PRAGMA shrink_memory")

    def checkpoint_if_due(self, written: Iterable[LogRecord] = (), *, is_flush: bool = False) -> None:
        """Checkpoint if the WAL is large enough. A failed checkpoint does not affect committed data.

        `written` holds the latest transaction's records, since large values take more than one page per row.
        """
        sizes = [len(record.payload) for record in written]
        self._pages += sum((size >> 12) * (BULK_WEIGHT if size >= BULK_RECORD_BYTES else 1) for size in sizes)
        pages_max = min(self._checkpoint_pages, FLUSH_CHECKPOINT_PAGES) if is_flush else self._checkpoint_pages
        if self._pages < pages_max or self._failure is not None:
            return
        self._pages = 0
        try:
            with translate_errors(self._path):
                # The file is reused up to this size. Overwriting a file syncs twice as fast as growing one.
                self.connection.executescript(f"PRAGMA journal_size_limit={pages_max << 12}")
                self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except SyncFailed as error:
            self._failure = error
        except StoreFull, OSError:
            pass  # The WAL is intact, and the next checkpoint retries.

    def shrink(self) -> None:
        """Return some free pages to the file system. This needs next to no space."""
        self.empty_wal()  # While an export reads, the moved pages would only pile up in the WAL.
        with self.writing():
            self.connection.executescript(f"PRAGMA incremental_vacuum({SHRINK_PAGES})")
        self.empty_wal()

    def empty_wal(self) -> None:
        """Checkpoint everything and truncate the WAL. Raises OSError if a reader still needs it."""
        with self.writing():
            self.connection.executescript(f"PRAGMA busy_timeout={READERS_WAIT_MS}")
            if self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                raise OSError(errno.EBUSY, "a backup or an export is reading it", str(self._path))
        self._pages = 0

    def close(self, *, checkpoints: bool = True) -> None:
        """Close the connection, with a final checkpoint unless `checkpoints` is False or an fsync has failed."""
        with translate_errors(self._path), ExitStack() as stack:
            # After a failed fsync, WAL pages may be neither in memory nor on disk.
            if self._failure is not None or not checkpoints:
                # SQLite checkpoints when the last connection closes, unless that connection is read-only.
                with suppress(sqlite3.Error):
                    reader = stack.enter_context(closing(connect_reader(self._path)))
                    reader.execute("SELECT id FROM meta").fetchone()
            self.connection.close()
