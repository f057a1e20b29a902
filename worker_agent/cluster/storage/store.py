"""One shard's replication log and user rows, stored in a single SQLite database.

Invariants, both in memory and on disk:

    first - 1 <= applied <= last        only applied records may be trimmed
    log = records first..last           no gaps; empty only if applied = last
    tables = all effects up to applied  in a complete store; a row's version is the sequence of its last write

Ordering rules:
1. Records and epochs are durable before the call returns, with one fsync per call.
2. Applied rows are visible immediately and durable with the next fsync. Power loss before that rolls them back together
   with `applied`, and they are reapplied from the log (see database.py).
3. Copied rows likewise roll back together with their cursor, where the copy then resumes. Finishing a copy syncs the
   completion flag and all rows.
4. Truncating the log or restarting a copy first lowers the high-water mark (files.py), which detects lost records when
   the store is next opened.
5. Every transaction that changes the end of the log renews the log token, which invalidates the store's entries in the
   commit log (commit_log.py). Those entries must be written back first.

Nothing reads a clock. Request ids expire by record time, so all replicas agree.
"""

from __future__ import annotations

import errno
import logging
import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from coordinator.api.v1 import replication_pb2
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import GENERATION_KEY, PURGE_KEY
from coordinator.common.runtime.files import replace_file, sync_directory, sync_file
from worker_agent.cluster.storage.chunks import open_chunk, read_chunk
from worker_agent.cluster.storage.codec import CURSOR_END, fingerprint_key, from_stored
from worker_agent.cluster.storage.commit_log import RedoEntry, read_entries, select_redo
from worker_agent.cluster.storage.database import (
    FORMAT_VERSION,
    DatabaseWriter,
    Meta,
    SyncFailed,
    check_free_space,
    connect_reader,
    connect_writer,
    count_free_bytes,
    finalize_database,
    make_database,
    new_meta,
    read_meta,
    renew_log_token,
    translate_errors,
    write_meta,
)
from worker_agent.cluster.storage.files import (
    CorruptIndex,
    Mark,
    MarkFile,
    corruption_error,
    publish,
    remove_files,
    sidecar_path,
)
from worker_agent.cluster.storage.interface import CopyChunk, Digest, LogRecord, StorePosition, StoreStats
from worker_agent.cluster.storage.log import add_records, delete_after, delete_through, log_bounds, log_records, trim
from worker_agent.cluster.storage.reader import StoreReader
from worker_agent.cluster.storage.rows import TOMBSTONES_DROPPED_MAX, Tables, count_reserved_users, find_median
from worker_agent.cluster.storage.scan import scrub
from worker_agent.cluster.storage.space import require_space

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StoreSettings:
    """Per-process store settings. The replicas of a shard must agree on the first two only."""

    remembered_ms: int = 3_600_000
    """How long request ids are kept for deduplication, in record time."""
    requests_kept: int = 200_000
    """Maximum request rows per shard; a write has up to two. The oldest are deleted first, in batches."""
    log_records_kept: int = 10_000
    """Maximum applied records retained for replicas that are catching up. Trimmed an eighth at a time."""
    log_bytes_kept: int = 16 << 20
    """Maximum total payload size of those records."""
    checkpoint_pages: int = 2_000
    """Changed pages that trigger a checkpoint. 2,000 pages are 8 MB and take about 10 ms."""


DEFAULT_SETTINGS = StoreSettings()
COMPACT_CACHE_PAGES = 6
LOG_TAIL_RECORDS = 32
"""Number of latest applied records that a flush keeps in the log even with `keeps_log=False`.

After a failover, a replica may resume from its applied position, which lags.
"""
REQUESTS_EXPIRED_MAX = 1_000
"""Maximum request rows deleted each time the log is applied, plus two for each applied record."""


def create_store(
    path: Path,
    shard_id: int,
    lo: int,
    hi: int,
    settings: StoreSettings = DEFAULT_SETTINGS,
    *,
    base_sequence: int = 0,
    is_complete: bool = True,
) -> ShardStore:
    """Create and open an empty store at `base_sequence`. Raises FileExistsError, StoreFull, OSError.

    A store that is to receive a copy must start incomplete, or an aborted copy would pass for an empty shard.
    """
    if path.exists():
        raise FileExistsError(f"{path} already exists; open it, or delete it first")
    new_path = sidecar_path(path, "new")
    with translate_errors(path):
        meta = replace(new_meta(shard_id, lo, hi), applied=base_sequence, is_complete=int(is_complete))
        finalize_database(make_database(new_path, meta))
        publish(new_path, path)
    return open_store(path, shard_id, lo, hi, settings)


def open_store(path: Path, shard_id: int, lo: int, hi: int, settings: StoreSettings = DEFAULT_SETTINGS) -> ShardStore:
    """Open a store and verify that it has the expected shard id and range.

    Raises FileNotFoundError, StoreInUse, CorruptData (also for the wrong shard), StoreFull (SQLite needs 32 KiB for its
    WAL index) or OSError.
    """
    store = ShardStore(path, settings)
    if (store.shard_id, store.lo, store.hi) != (shard_id, lo, hi):
        actual = f"shard {store.shard_id} from {store.lo:#x} to {store.hi:#x}"
        store.close()
        raise corruption_error(path, f"the store holds {actual}, not shard {shard_id} from {lo:#x} to {hi:#x}")
    return store


def delete_store(path: Path) -> None:
    """Delete a closed store, including any files left by a crash. Raises StoreInUse or OSError."""
    mark_file = MarkFile(path)
    try:
        remove_files(path)
    finally:
        mark_file.close()
    sidecar_path(path, "mark").unlink(missing_ok=True)


class ShardStore:
    """The SQLite implementation of `Store`.

    Use it from one thread at a time. One other thread may use its reader, and any thread may call `read_chunk`.
    """

    def __init__(
        self, path: Path, settings: StoreSettings = DEFAULT_SETTINGS, logged: Sequence[RedoEntry] = ()
    ) -> None:
        """Open an existing store of any shard, and reapply its `logged` entries from the commit log.

        Raises FileNotFoundError, StoreInUse, CorruptData, StoreFull or OSError.
        """
        if not path.exists():
            raise FileNotFoundError(f"{path} does not exist")
        self.path = path
        self.settings = settings
        self._mark_file = MarkFile(path)
        self._reader: StoreReader | None = None
        self._is_compact = False
        try:
            with translate_errors(path):
                connection = connect_writer(path)
                self._writer = DatabaseWriter(path, connection, settings.checkpoint_pages)
        except BaseException:
            self._mark_file.close()
            raise
        try:
            with translate_errors(path):
                self._load(connection, logged)
        except BaseException:
            self._writer.close()
            self._mark_file.close()
            raise

    def _load(self, connection: sqlite3.Connection, logged: Sequence[RedoEntry]) -> None:
        self._meta = read_meta(connection, self.path)
        self.shard_id = self._meta.shard_id
        self.lo, self.hi = from_stored(self._meta.lo), from_stored(self._meta.through) + 1
        self._median: tuple[int, str] | None = None
        self._reserved_users = 0
        """Cached number of reserved user ids in the store. Valid only while `_median` is not None."""
        self.needs_purge = connection.execute("SELECT 1 FROM unpurged").fetchone() is not None
        """Whether the files may hold bytes of erased users."""
        self.free_bytes = count_free_bytes(connection)
        """Size of the database's unused pages, which `shrink` can return to the file system."""
        applied = self._meta.applied
        self._first, self._last, self._log_bytes = log_bounds(connection, self.path, applied)
        self._last_epoch = self._meta.applied_epoch
        for record in log_records(connection, self.path, applied):
            if record.sequence > applied:
                self._last_epoch = record.epoch
            elif record.epoch != self._meta.applied_epoch:
                raise corruption_error(
                    self.path, f"log record {applied} has epoch {record.epoch}, not the applied epoch"
                )
        self.log_token: int = connection.execute("PRAGMA user_version").fetchone()[0]
        """Random id of the log's current state. Only commit log entries with this token are reapplied to the store."""
        self._logged = (0, 0)
        """Sequence and epoch of the last record that is durable only in the commit log."""
        link = sidecar_path(self.path, "log")
        self._redo([*logged, *read_entries(link).get(self.shard_id, ())])
        self._compare_with_mark(connection)
        self._set_mark()
        if link.exists():
            link.unlink()
            sync_directory(self.path.parent)

    def _redo(self, entries: Sequence[RedoEntry]) -> None:
        records, applied = select_redo(entries, self.log_token, self._last)
        applied = max(applied, min(self._mark_file.read_applied(self.log_token), self._last + len(records)))
        if records or applied > self._meta.applied:
            self._write(records, applied, keeps_tombstones=True)
        if not records:
            # The previous process may have died between a commit and its sync. That commit now counts as durable.
            with sidecar_path(self.path, "wal").open("ab") as wal:
                if wal.tell():
                    sync_file(wal.fileno())

    def _compare_with_mark(self, connection: sqlite3.Connection) -> None:
        mark = self._mark_file.read()
        problem = ""
        if self._last < mark.last:
            problem = f"the log ends with record {self._last}, but record {mark.last} was durable"
        elif self._meta.epoch_seen < mark.epoch_seen:
            problem = f"the stored epoch is {self._meta.epoch_seen}, but epoch {mark.epoch_seen} was durable"
        elif mark.is_complete and not self._meta.is_complete:
            problem = "the store is an unfinished copy, but was previously complete"
        elif self._first <= mark.last:
            records = list(log_records(connection, self.path, mark.last, mark.last))
            if records and records[0].epoch < mark.last_epoch:
                problem = (
                    f"record {mark.last} has epoch {records[0].epoch}, but was durable with epoch {mark.last_epoch}"
                )
        if problem:
            raise corruption_error(self.path, problem)

    # Reads

    def position(self) -> StorePosition:
        """Return the current position, without I/O."""
        meta = self._meta
        return StorePosition(
            meta.epoch_seen, self._first, self._last, self._last_epoch, meta.applied, meta.applied_epoch,
            bool(meta.is_complete), meta.copy_start, meta.copy_cursor, meta.copy_read_at,
        )  # fmt: skip

    @property
    def newest_ms(self) -> int:
        """Latest time of any applied record."""
        return self._meta.newest_ms

    @property
    def can_use_commit_log(self) -> bool:
        """Whether writes may go through the commit log and a buffer."""
        return self._mark_file.is_mapped and bool(self._meta.is_complete) and not self._writer.has_failed

    def digest(self) -> Digest:
        """Return the digest of the applied rows, without I/O."""
        return Digest(self._meta.applied, from_stored(self._meta.digest), self._meta.rows)

    def stats(self) -> StoreStats:
        """Return size statistics. Those that need a query are cached until the rows change."""
        meta = self._meta
        if self._median is None:
            with translate_errors(self.path):
                self._reserved_users = count_reserved_users(self._writer.connection) if meta.users else 0
                self._median = find_median(self._writer.connection, self.path, meta) if meta.users else (0, "")
        median, dominant_user = self._median
        records = self._last + 1 - self._first
        return StoreStats(
            users=meta.users,
            rows=meta.rows,
            bytes=meta.bytes,
            median_hash=median,
            log_records=records,
            requests=meta.requests,
            dominant_user=dominant_user,
            reserved_users=self._reserved_users,
        )

    def reader(self) -> StoreReader:
        """Return the shared reader, opening it on first use."""
        if self._reader is None:
            with translate_errors(self.path):
                self._reader = StoreReader(self.path)
        return self._reader

    def read_log(self, first: int, *, records_max: int, bytes_max: int) -> list[LogRecord]:
        """Return records starting at `first`: at least one, if any exist. Raises KeyError if `first` was trimmed."""
        if first < self._first:
            raise KeyError(first)
        records: list[LogRecord] = []
        size = 0
        with translate_errors(self.path):
            for record in log_records(self._writer.connection, self.path, first, first + records_max - 1):
                size += len(record.payload)
                if records and size > bytes_max:
                    break
                records.append(record)
        if first <= self._last and (not records or records[0].sequence != first):
            raise corruption_error(self.path, f"log record {first} is missing")
        return records

    def read_chunk(self, cursor: bytes, *, bytes_max: int) -> CopyChunk:
        """Return the rows after `cursor`, including tombstones: at least one, if any remain.

        Thread-safe. The rows and `read_at` come from the same read transaction.
        """
        with translate_errors(self.path):
            with closing(connect_reader(self.path)) as connection:
                return read_chunk(connection, self.path, cursor, bytes_max)

    def scrub(self, cursor: bytes) -> bytes:
        """Verify one batch and return the next cursor, which is empty at the end of a pass. Raises CorruptData."""
        return self.scrub_batch(cursor)[0]

    def scrub_batch(self, cursor: bytes) -> tuple[bytes, int]:
        """Run `scrub`, and also return the number of bytes verified. Thread-safe."""
        with translate_errors(self.path):
            with closing(connect_reader(self.path)) as connection:
                return scrub(connection, self.path, cursor)

    # Log updates

    def see_epoch(self, epoch: int) -> None:
        """Persist `epoch` if it is the highest seen so far."""
        if epoch > self._meta.epoch_seen:
            with self._writer.transaction(is_durable=True) as connection:
                meta = replace(self._meta, epoch_seen=epoch)
                write_meta(connection, meta)
            self._meta = meta
            self._set_mark()

    def append(self, records: Sequence[LogRecord]) -> None:
        """Atomically append records after `last`, with one fsync. Raises ValueError for a gap or an overlap."""
        if records:
            self._write(records, None)
            self._set_mark()

    def mark_logged(self, record: LogRecord) -> None:
        """Raise the high-water mark to a record that is durable in the commit log."""
        self._logged = (record.sequence, record.epoch)
        self._mark_file.write_mapped(Mark(record.sequence, record.epoch, self._meta.epoch_seen, is_complete=True))

    def mark_applied(self, applied: int) -> None:
        """Record that the write buffer has applied the log through `applied`. This survives a process crash."""
        self._mark_file.write_applied(self.log_token, applied)

    def write_back(self, records: Sequence[LogRecord], up_to: int, *, keeps_log: bool = True) -> None:
        """Append those of the consecutive `records` that the log lacks and apply through `up_to`, atomically.

        Every in-sync replica has the applied records. While there is no other replica to catch up, pass
        `keeps_log=False`. Most of them are then left out of the log, which halves the bytes written.
        """
        records = [record for record in records if record.sequence > self._last]
        is_short = not (keeps_log or self.needs_purge)  # The copy that a purge makes catches up from the log too.
        self._write(records, up_to, is_flush=True, skipped=up_to - self._last - LOG_TAIL_RECORDS if is_short else 0)

    def _write(
        self,
        records: Sequence[LogRecord],
        up_to: int | None,
        *,
        keeps_tombstones: bool = False,
        is_flush: bool = False,
        skipped: int = 0,
    ) -> None:
        """Append records and optionally apply the log, in one transaction. It is durable if there are records.

        If `skipped` is positive, the log begins after that many of the records.
        """
        try:
            self._write_once(records, up_to, keeps_tombstones=keeps_tombstones, is_flush=is_flush, skipped=skipped)
        except CorruptIndex as error:  # A failed write would take even a last copy out of service.
            _log.warning("%s; rebuilding it", error)
            self.rebuild_indexes()
            self._write_once(records, up_to, keeps_tombstones=keeps_tombstones, is_flush=is_flush, skipped=skipped)

    def _write_once(
        self, records: Sequence[LogRecord], up_to: int | None, *, keeps_tombstones: bool, is_flush: bool, skipped: int
    ) -> None:
        for expected, record in enumerate(records, self._last + 1):
            if record.sequence != expected:
                raise ValueError(f"{self.path}: record {record.sequence} cannot follow {expected - 1}")
        meta, first, log_bytes, token = self._meta, self._first, self._log_bytes, self.log_token
        applied: list[LogRecord] = []
        with self._writer.transaction(is_durable=bool(records)) as connection:
            if records:
                add_records(connection, records[max(0, skipped) :])
                token = renew_log_token(connection)
            if up_to is not None:
                applied += log_records(connection, self.path, meta.applied + 1, min(up_to, self._last))
                applied += records[: max(0, up_to - self._last)]
                if len(applied) != max(0, up_to - meta.applied):
                    raise corruption_error(self.path, f"records are missing between {meta.applied} and {up_to}")
                meta = self._apply_records(connection, applied, keeps_tombstones=keeps_tombstones)
                kept = applied
                if skipped > 0:
                    delete_through(connection, self._last)
                    first, log_bytes, kept = records[skipped].sequence, 0, applied[-LOG_TAIL_RECORDS:]
                first, log_bytes = trim(
                    connection, first, meta.applied, log_bytes + sum(len(record.payload) for record in kept),
                    records_kept=self.settings.log_records_kept, bytes_kept=self.settings.log_bytes_kept,
                )  # fmt: skip
                self.free_bytes = count_free_bytes(connection)
        self._meta, self._first, self._log_bytes, self.log_token, self._median = meta, first, log_bytes, token, None
        if records:
            self._last, self._last_epoch, self._logged = records[-1].sequence, records[-1].epoch, (0, 0)
        self._writer.checkpoint_if_due([*records, *applied], is_flush=is_flush)

    def truncate(self, last: int) -> None:
        """Delete the records after `last`. Raises ValueError if `last` is below `applied`."""
        if last < self._meta.applied:
            raise ValueError(f"{self.path}: cannot truncate to {last}, record {self._meta.applied} is applied")
        if last >= self._last:
            return
        last_epoch = self._meta.applied_epoch
        if last > self._meta.applied:
            last_epoch = self.read_log(last, records_max=1, bytes_max=1)[0].epoch
        self._lower_mark(Mark(last, last_epoch, self._meta.epoch_seen, bool(self._meta.is_complete)))
        with self._writer.transaction(is_durable=True) as connection:
            delete_after(connection, last)
            token = renew_log_token(connection)
        self._last, self._last_epoch, self.log_token = last, last_epoch, token

    # Table updates

    def apply(self, up_to: int, *, keeps_tombstones: bool) -> Digest:
        """Apply the log through `up_to`. The result is visible at once and durable with the next append.

        Raises ValueError if `up_to` is beyond the end of the log.
        """
        if up_to > self._last:
            raise ValueError(f"{self.path}: record {up_to} cannot be applied, the last one is {self._last}")
        if up_to > self._meta.applied or (self._meta.tombstones and not keeps_tombstones):
            self._write((), up_to, keeps_tombstones=keeps_tombstones)
        return self.digest()

    def _apply_records(
        self, connection: sqlite3.Connection, records: Sequence[LogRecord], *, keeps_tombstones: bool
    ) -> Meta:
        meta, settings = self._meta, self.settings
        if records:
            meta = replace(
                meta, applied=records[-1].sequence, applied_epoch=records[-1].epoch,
                newest_ms=max(meta.newest_ms, max(record.time_ms for record in records)),
            )  # fmt: skip
        tables = Tables(connection, self.path, meta, keeps_tombstones=keeps_tombstones)
        effects = [(record, replication_pb2.Effects.FromString(record.payload)) for record in records]
        tables.put_effects((record.sequence, effect) for record, effect in effects)
        requests = []
        for record, effect in effects:
            if effect.request_id:
                requests.append((effect.user.encode(), effect.request_id.encode(), record.sequence, record.time_ms))
            if effect.fingerprint:
                key = fingerprint_key(effect.request_id, effect.fingerprint)
                requests.append((effect.user.encode(), key, record.sequence, record.time_ms))
        tables.put_requests(requests)
        tables.expire_requests(settings.remembered_ms, settings.requests_kept, REQUESTS_EXPIRED_MAX + 2 * len(records))
        tables.drop_tombstones()
        write_meta(connection, tables.meta)
        self.needs_purge |= tables.has_erased
        return tables.meta

    def begin_copy(self, start: int, start_epoch: int) -> None:
        """Delete all rows and records, mark the store incomplete, and set `applied` and `last` to `start`."""
        meta = Meta(
            FORMAT_VERSION, self._meta.shard_id, self._meta.lo, self._meta.through, epoch_seen=self._meta.epoch_seen,
            applied=start, applied_epoch=start_epoch, is_complete=0, copy_start=start,
        )  # fmt: skip
        self._lower_mark(Mark(epoch_seen=meta.epoch_seen))
        with self._writer.transaction(is_durable=True) as connection:
            for table in ("entries", "users", "requests", "log"):
                connection.execute(f"DELETE FROM {table}")
            if self._last:  # This replica may have missed an erasure.
                Tables(connection, self.path, meta, keeps_tombstones=True).note_erasure(b"", 0)
                self.needs_purge = True
            write_meta(connection, meta)
            token = renew_log_token(connection)
        self._meta, self._median, self._log_bytes, self.log_token = meta, None, 0, token
        self._first, self._last, self._last_epoch = start + 1, start, start_epoch
        self._set_mark()

    def merge_chunk(self, chunk: CopyChunk) -> None:
        """Merge copied rows, keeping the higher version of each. Raises ValueError for an invalid chunk."""
        meta = self._meta
        if meta.is_complete or chunk.cursor != meta.copy_cursor:
            raise ValueError(f"{self.path}: a chunk from {chunk.cursor!r} cannot follow {meta.copy_cursor!r}")
        require_space(self.path, len(chunk.rows))
        with open_chunk(self._writer.connection, chunk, meta) as bounds:
            # The rows of a chunk lie together: about as many pages as their bytes need, and those of their users.
            pages = len(chunk.rows) // 2_048 + chunk.count // 20 + 4
            with self._writer.transaction(is_durable=False, pages=pages) as connection:
                tables = Tables(connection, self.path, meta, keeps_tombstones=True)
                tables.merge(bounds)
                meta = replace(
                    tables.meta, copy_cursor=chunk.next_cursor, copy_read_at=max(meta.copy_read_at, chunk.read_at)
                )
                write_meta(connection, meta)
        self._meta, self._median = meta, None
        self._writer.checkpoint_if_due()

    def finish_copy(self) -> None:
        """Mark the store complete. Raises ValueError until the last chunk is merged and `copy_read_at` is applied."""
        meta = self._meta
        if meta.is_complete or meta.copy_cursor != CURSOR_END or meta.applied < meta.copy_read_at:
            raise ValueError(
                f"{self.path}: the copy is incomplete: cursor {meta.copy_cursor!r}, applied {meta.applied} of "
                f"{meta.copy_read_at}"
            )
        with self._writer.transaction(is_durable=True) as connection:
            meta = replace(meta, is_complete=1, copy_start=0, copy_cursor=b"", copy_read_at=0)
            write_meta(connection, meta)
        self._meta = meta
        self._set_mark()

    def try_write(self) -> None:
        """Probe the disk with a durable no-op write. Also raises StoreFull if the disk is nearly full."""
        check_free_space(self.path)
        with self._writer.transaction(is_durable=True) as connection:
            write_meta(connection, self._meta)

    # Repair

    def rebuild_indexes(self) -> None:
        """Derive all indexes from their tables again."""
        with self._writer.transaction(is_durable=True) as connection:
            connection.execute("REINDEX")

    def drop_applied_log(self) -> None:
        """Delete the applied log records. A replica that lacks them then gets a full copy."""
        with self._writer.transaction(is_durable=True) as connection:
            delete_through(connection, self._meta.applied)
        self._first = self._meta.applied + 1
        self._log_bytes = 0

    # Deleted data

    def shrink(self) -> bool:
        """Release some unused pages to the file system. Returns whether more remain."""
        self._writer.shrink()
        with translate_errors(self.path):
            free_bytes = count_free_bytes(self._writer.connection)
        self.free_bytes = free_bytes if free_bytes < self.free_bytes else 0  # Without progress, do not try for ever.
        self.release_memory()
        return self.free_bytes > 0

    def begin_purge(self) -> int:
        """Delete all tombstones, and the log through the latest user erasure. Returns that erasure's sequence.

        Call it only while no replica is copying the shard, because a copy needs the tombstones.
        """
        for _ in range(0, self._meta.tombstones, TOMBSTONES_DROPPED_MAX):
            self.apply(self._meta.applied, keeps_tombstones=False)
        with self._writer.transaction(is_durable=False) as connection:
            sequence: int = connection.execute("SELECT coalesce(max(sequence), 0) FROM unpurged").fetchone()[0]
            delete_through(connection, sequence)
            first, _, log_bytes = log_bounds(connection, self.path, self._meta.applied)
            self.free_bytes = count_free_bytes(connection)
        self._first, self._log_bytes = first, log_bytes
        return sequence

    def catch_up(self, copy: ShardStore) -> None:
        """Bring an earlier copy of this store to its position, and leave both durable without their WALs.

        The reader must be open (see `DatabaseWriter.release`).
        """
        start = copy._meta.applied
        if not (self._meta.is_complete and copy._meta.is_complete and self._first <= start + 1 <= self._last + 1):
            raise OSError(errno.EBUSY, "it is written faster than it can be rewritten", str(self.path))
        copy.truncate(start)
        with translate_errors(self.path):
            records = list(log_records(self._writer.connection, self.path, start + 1))
        copy._write(records, self._meta.applied, keeps_tombstones=self._meta.tombstones > 0)
        copy.see_epoch(self._meta.epoch_seen)
        if copy.digest() != self.digest():
            raise OSError(errno.EBUSY, "it was replaced while it was being rewritten", str(self.path))
        with copy._writer.transaction(is_durable=True) as connection:
            copy.log_token = renew_log_token(connection)
        for store in (copy, self):
            store._writer.empty_wal()
        self._writer.release()

    def replace_with(self, copy: ShardStore) -> None:
        """Put a closed copy from `catch_up` in place of the database. Call it on the reader's thread."""
        with self._writer.writing():
            try:
                with self.reader().disconnected():
                    replace_file(copy.path, self.path)
                    self._meta, self._first, self._log_bytes = copy._meta, copy._first, copy._log_bytes
                    self.log_token, self.free_bytes = copy.log_token, copy.free_bytes
            except sqlite3.Error as error:  # The reader did not connect again, so the store must be reopened.
                raise SyncFailed(errno.EIO, str(error)) from error
        if self._is_compact:
            self.make_compact()

    def finish_purge(self, sequence: int) -> None:
        """Make the replacement durable, and forget the erasures through `sequence`."""
        with self._writer.writing():
            try:
                sync_directory(self.path.parent)
            except OSError as error:  # Power loss could bring the old file back, so nothing may be written to the new.
                raise SyncFailed(*error.args) from error
        for leftover in ("purged", "again"):
            sidecar_path(self.path, leftover).unlink(missing_ok=True)
        with self._writer.transaction(is_durable=True) as connection:
            connection.execute("DELETE FROM unpurged WHERE sequence <= ?", (sequence,))
            self.needs_purge = connection.execute("SELECT 1 FROM unpurged").fetchone() is not None
        self.release_memory()

    def has_erased(self, user: str, generation: int) -> bool:
        """Return whether the store has applied the erasure that began a user's generation."""
        with translate_errors(self.path), closing(StoreReader(self.path)) as reader:
            row = UserGeneration.FromString(b"".join(item.value for item in reader.get(user, [GENERATION_KEY])))
        return row.number >= generation and not row.is_erasing

    def is_purged(self, user: str, generation: int) -> bool:
        """Return whether the files hold nothing of a user from before a generation."""
        with translate_errors(self.path):
            query = "SELECT 1 FROM unpurged WHERE user IN (?, x'')"
            is_noted = self._writer.connection.execute(query, (user.encode(),)).fetchone()
        return not is_noted and self.has_erased(user, generation)

    def may_hold_any_user(self) -> bool:
        """Return whether the files may hold deleted data of unspecified users, which a purge has yet to remove.

        A purge request in a log record that is not yet applied also counts.
        """
        with translate_errors(self.path):
            connection = self._writer.connection
            is_noted = connection.execute("SELECT 1 FROM unpurged WHERE user = x''").fetchone() is not None
            # A write is acknowledged before the secondaries learn that it is committed.
            unapplied = list(log_records(connection, self.path, self._meta.applied + 1))
        self.release_memory()
        changes = (replication_pb2.Effects.FromString(record.payload) for record in unapplied)
        return is_noted or any(effect.key == PURGE_KEY for change in changes for effect in change.effects)

    def erase(self, user: str, generation: int) -> None:
        """Erase a user from a copy that will never follow a primary again. Purge it afterwards."""
        self.apply(self._last, keeps_tombstones=False)  # A recovery from the copy would do the same.
        with self._writer.transaction(is_durable=True) as connection:
            tables = Tables(connection, self.path, self._meta, keeps_tombstones=False)
            tables.erase(user, generation)
            write_meta(connection, tables.meta)
        self._meta, self._median = tables.meta, None

    # Memory

    def make_compact(self) -> None:
        """Reduce the store's memory use from 450 KiB or more to about 60 KiB. Call before `reader`.

        This shrinks SQLite's page cache and closes the idle writing connection, relying on the OS cache instead.
        """
        with suppress(OSError, CoordinatorError):  # The next read reports the error.
            self.reader().limit_cache(COMPACT_CACHE_PAGES)
            self._is_compact = True
        self.release_memory()

    def release_memory(self) -> None:
        """Close a compact store's writing connection until it is next needed."""
        if self._is_compact:
            self._writer.release()

    # High-water mark and shutdown

    def _set_mark(self) -> None:
        meta = self._meta
        last, last_epoch = max(self._logged, (self._last, self._last_epoch))
        # The mark is only a cross-check. A full disk may leave it stale, but must not fail the operation.
        with suppress(OSError):
            self._mark_file.write(Mark(last, last_epoch, meta.epoch_seen, bool(meta.is_complete)))
            self._mark_file.map()

    def _lower_mark(self, mark: Mark) -> None:
        with translate_errors(self.path):
            self._mark_file.write(mark, sync=True)

    def close(self, *, checkpoints: bool = True) -> None:
        """Close the store. With `checkpoints`, applied rows also become durable. Idempotent."""
        try:
            if self._reader is not None:
                self._reader.close()
            self._writer.close(checkpoints=checkpoints)
        finally:
            self._mark_file.close()
