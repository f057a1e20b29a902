"""Run one store's operations in FIFO order, one at a time.

Small appends go to the worker's commit loop, and small applies to the store's buffer. Everything else runs directly on
the store in a thread, after the buffer is flushed. That includes all writes during a copy and after a failure.

Each success is reported as StoreDone. A failure drops all later operations, because they assumed that it would succeed.
Chunk reads are the exception, since nothing depends on them. A flush is reported as Flushed, or as a failed TryWrite.

Chunks are read concurrently with other operations, so writes never wait for them. A failed chunk read is retried in the
main queue.

After a failed fsync the store rejects writes. The first rejection after REOPEN_DELAY_S reopens it (reopen.py).
That operation is still reported as failed, with the reopened store's position.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, assert_never, cast

from msgspec import structs

from coordinator.common.model.errors import CoordinatorError, CorruptData
from coordinator.common.runtime.shielding import shield
from worker_agent.cluster.storage import operations
from worker_agent.cluster.storage.buffer import WriteBuffer, is_small_batch
from worker_agent.cluster.storage.commit_log import RedoEntry
from worker_agent.cluster.storage.commit_loop import CommitLoop
from worker_agent.cluster.storage.database import SyncFailed
from worker_agent.cluster.storage.interface import Reader, StoreFull, StoreStats
from worker_agent.cluster.storage.operations import Flushed, StoreDone, StoreFailed
from worker_agent.cluster.storage.purge import copy_rows, discard_copy, swap
from worker_agent.cluster.storage.reopen import copy_wal, reopen_store
from worker_agent.cluster.storage.retention import preserve_store
from worker_agent.cluster.storage.store import ShardStore

CHUNK_BYTES = 512 << 10
"""Approximate size of a copy chunk."""
READ_RECORDS_MAX = 2_000
READ_BYTES_MAX = 1 << 20
"""Size limit of one log read for a peer."""
REOPEN_DELAY_S = 3.0
"""Minimum delay before reopening a store, after a failed fsync or a failed attempt to reopen."""

FLUSH_RETRY_S = 3.0
"""Minimum delay before a background flush after a failed one."""

HUNG_WRITE_FACTOR = 0.75
"""A disk counts as hung once a single write takes this share of `lag_timeout_s`. A primary gets less time than a
replica, because its users then also wait for its lease: 2.25 s, a heartbeat and 1.9 s are less than 5 s.
"""


_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Call:
    """An arbitrary function queued to run on the store. `future` receives its result."""

    function: Callable[[ShardStore], object]
    future: asyncio.Future[Any]
    flushes: bool


class StoreQueue:
    """A store and its pending operations. Use only on the event loop, where `on_event` is also called."""

    def __init__(
        self, store: ShardStore, commits: CommitLoop, on_event: Callable[[StoreDone | StoreFailed | Flushed], None]
    ) -> None:
        self.store = store
        self.buffer = WriteBuffer(store)
        self.flush_factor = 1
        """Multiplier for the age and the size at which the buffer is flushed.

        A secondary replica raises it, so that it normally flushes only when its primary sends a digest to compare.
        """
        self._commits = commits
        self._pool = commits.pools.stores
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._queued: deque[operations.StoreOperation | _Call] = deque()
        self._running: asyncio.Future[Any] | None = None
        """The flush or operation in progress."""
        self._logging: operations.AppendRecords | None = None
        """The append that is waiting for the commit loop."""
        self._has_failed = False
        """Whether writes must bypass the commit log and the buffer, because a write has failed.

        The next direct append clears it: that renews the log token, which invalidates any commit log entry of the
        failed write.
        """
        self._is_copying = False
        self._wants_flush = self._is_flushing = False
        self._flush_retry_at = 0.0
        self._stats: StoreStats | None = None
        """Cached statistics of the database, without buffered writes. Reset to None when the database changes."""
        self._chunk_reads: deque[operations.ReadChunk] = deque()
        self._reading: asyncio.Future[StoreDone] | None = None
        self._is_reading_dropped = False
        self._long_reads: set[asyncio.Future[Any]] = set()
        self._reopen_at: float | None = None
        """Earliest time to reopen. Set while the store rejects writes after a failed fsync."""
        self._reopen_task: asyncio.Task[None] | None = None
        self._is_readable = True
        self._is_closed = False
        self._writing_since: float | None = None
        """Start time of the small write in progress, or None."""

    @property
    def writing_s(self) -> float:
        """Duration of the small write in progress, excluding the wait for a thread. 0 if there is none."""
        since = self._writing_since
        return 0.0 if since is None else self._loop.time() - since

    def reader(self) -> Reader | None:
        """Return the store's reader, or None while it is being reopened. Do not hold it across an `await`."""
        return self.buffer.reader() if self._is_readable else None

    def put(self, operation: operations.StoreOperation) -> None:
        """Queue an operation. Call `start` to run it."""
        # A chunk must include all rows applied so far, so it may have to wait for a flush.
        if isinstance(operation, operations.ReadChunk) and not self.buffer.is_dirty:
            self._chunk_reads.append(operation)
        else:
            self._queued.append(operation)

    async def call[Result](self, function: Callable[[ShardStore], Result], *, flushes: bool = True) -> Result | None:
        """Run `function(store)` in queue order and return its result, or None if it was dropped. Errors propagate.

        With `flushes`, the buffer is flushed first, unless the store is failing.
        """
        if self._is_closed:
            return None
        future: asyncio.Future[Any] = self._loop.create_future()
        self._queued.append(_Call(function, future, flushes))
        self.start()
        await asyncio.wait([future])
        return None if future.cancelled() else cast("Result", future.result())

    async def read[Result](
        self, function: Callable[[ShardStore], Result], pool: Executor | None = None
    ) -> Result | None:
        """Like `call`, for a long read that opens its own connection. Later operations do not wait for it."""
        if not await self.call(lambda store: True) or self._is_closed or self._reopen_task is not None:
            return None
        reading = self._loop.run_in_executor(pool or self._commits.pools.copies, function, self.store)
        self._long_reads.add(reading)
        reading.add_done_callback(self._long_reads.discard)
        result = await shield(reading)
        return None if self._is_closed else result

    async def purge(self) -> None:
        """Remove erased users from the store's files (purge.py), unless it closes or fails. Raises its errors."""

        async def replace_if_unread(replace_file: Callable[[], None]) -> None:
            if self._long_reads or self._reading or self.store.reader().snapshots or self.buffer.is_dirty:
                raise OSError(errno.EBUSY, "a backup, an export or a copy is reading it", str(self.store.path))
            replace_file()

        def on_loop(replace_file: Callable[[], None]) -> None:
            asyncio.run_coroutine_threadsafe(replace_if_unread(replace_file), self._loop).result()

        if self.reader() is None or (sequence := await self.call(ShardStore.begin_purge)) is None:
            return
        try:
            if await self.read(partial(copy_rows, is_cancelled=lambda: self._is_closed), self._commits.pools.openings):
                await self.call(lambda store: swap(store, sequence, on_loop))
        finally:
            await self.read(discard_copy, self._commits.pools.openings)

    async def stats(self) -> StoreStats | None:
        """Return size statistics, or None if the query was dropped. An unchanged database is not queried again."""
        if self._stats is None and not await self.call(lambda store: self._query_stats(), flushes=False):
            return None
        # During a flush, the store may or may not have the buffer's rows.
        if (stored := self._stats) and not self._is_flushing and self._is_readable:
            with suppress(OSError, CoordinatorError):
                added = self.buffer.added()
                if abs(added.users) * 8 <= stored.users:  # The median covers only flushed users.
                    return replace(
                        stored,
                        users=stored.users + added.users,
                        reserved_users=stored.reserved_users + added.reserved_users,
                        rows=stored.rows + added.rows,
                        bytes=stored.bytes + added.bytes,
                    )
        return await self.call(lambda store: self._query_stats())

    def _query_stats(self) -> StoreStats:
        self._stats = self.store.stats()
        self.store.release_memory()
        return self._stats

    def start(self) -> None:
        """Schedule the queued operations to run. Their appends join the next group commit."""
        if self._chunk_reads or (self._running is None and (self._queued or self._wants_flush)):
            self._commits.defer(self._advance)

    def _advance(self) -> None:
        if self._is_closed or self._reopen_task is not None:
            return
        if self._reading is None and self._chunk_reads:
            chunk = self._chunk_reads.popleft()
            self._reading = self._loop.run_in_executor(self._commits.pools.copies, _perform, self.store, chunk)
            self._reading.add_done_callback(partial(self._on_chunk, chunk))
        while self._running is None and (self._queued or self._wants_flush):
            if self._wants_flush:
                self._flush()
            elif not self._try_buffered(operation := self._queued.popleft()):
                self._run_direct(operation)

    # Buffered operations

    def _try_buffered(self, operation: operations.StoreOperation | _Call) -> bool:
        """Start or complete an operation without a transaction. Returns False if it has to run on the store."""
        if isinstance(operation, operations.AppendRecords):
            return self._may_buffer and self._try_append(operation)
        if isinstance(operation, operations.ApplyLog):
            self._is_copying = operation.keeps_tombstones
            return self._may_buffer and self._try_apply(operation)
        if isinstance(operation, operations.ReadLog) and (records := self.buffer.records_from(operation.first)):
            self._on_event(StoreDone(operation, self.buffer.position, records=tuple(records)))
            return True
        return False

    @property
    def _may_buffer(self) -> bool:
        return not (self._has_failed or self._is_copying) and self.store.can_use_commit_log

    def _try_append(self, operation: operations.AppendRecords) -> bool:
        records, position = operation.records, self.buffer.position
        if not records or records[0].sequence != position.last + 1 or not is_small_batch(records):
            return False
        if not self._commits.append(
            self, RedoEntry(self.store.shard_id, self.store.log_token, position.applied, records)
        ):
            return False
        self._logging, self._running, self._writing_since = operation, self._loop.create_future(), self._loop.time()
        return True

    def on_logged(self, error: BaseException | None) -> None:
        """Complete the append that was given to the commit loop."""
        operation, running = self._logging, self._running
        assert operation is not None
        assert running is not None
        self._logging = self._running = self._writing_since = None
        running.set_result(None)
        if error is None:
            self.buffer.append(operation.records)
            self._wants_flush |= self.buffer.share_used >= self.flush_factor
            self.start()  # First, so that the replica runs once for this append and the apply behind it.
            if not self._is_closed:
                self._on_event(StoreDone(operation, self.buffer.position))
        elif isinstance(error, StoreFull):
            self._has_failed = True
            self._queued.appendleft(operation)
        else:
            self._fail(operation, error)
        self.start()

    def _try_apply(self, operation: operations.ApplyLog) -> bool:
        buffer = self.buffer
        if not buffer.apply(operation.up_to):
            return False
        if buffer.is_dirty:
            self._commits.pin(self)
        if (digest := self.store.digest()).sequence < operation.up_to and operation.needs_digest:
            return False  # It comes back here after the flush.
        self._on_event(StoreDone(operation, buffer.position, digest))
        return True

    # Flushes

    def request_flush(self) -> bool:
        """Flush the buffer before the next operation. Returns False if the store is closed or has just failed."""
        if self._is_closed or self._reopen_task is not None or self._loop.time() < self._flush_retry_at:
            return False
        self._wants_flush = True
        self.start()
        return True

    def _flush(self) -> None:
        self._is_flushing = True
        self._running = self._loop.run_in_executor(self._pool, self._timed, self.buffer.flush)
        self._running.add_done_callback(self._on_flushed)

    def _on_flushed(self, done: asyncio.Future[None]) -> None:
        self._running = self._stats = None
        self._wants_flush = self._is_flushing = False
        if (error := done.exception()) is None:
            self.buffer.clear()
            self._commits.release(self)
            if not self._is_closed:
                self._on_event(Flushed(self.store.digest()))
        else:
            self._flush_retry_at = self._loop.time() + FLUSH_RETRY_S
            self._fail(operations.TryWrite(), error)
        self.start()

    # Direct operations

    def _run_direct(self, operation: operations.StoreOperation | _Call) -> None:
        if self.buffer.is_dirty and self._needs_flush(operation):
            self._queued.appendleft(operation)
            self._flush()
            return
        work: Callable[[], object]
        if isinstance(operation, _Call):
            work = partial(operation.function, self.store)
        else:
            work, self._stats = partial(_perform, self.store, operation), None
        # Time only small writes, since copies are slow even on a good disk.
        if isinstance(operation, operations.AppendRecords | operations.ApplyLog | operations.SeeEpoch):
            work = partial(self._timed, work)
        pool = self._commits.pools.copies if isinstance(operation, operations.MergeChunk) else self._pool
        self._running = self._loop.run_in_executor(pool, work)
        self._running.add_done_callback(partial(self._on_direct, operation))

    def _needs_flush(self, operation: operations.StoreOperation | _Call) -> bool:
        if isinstance(operation, _Call):
            return operation.flushes and not self._has_failed
        return not isinstance(operation, operations.SeeEpoch | operations.ReadLog)

    def _timed[Result](self, write: Callable[[], Result]) -> Result:
        self._writing_since = self._loop.time()
        try:
            return write()
        finally:
            self._writing_since = None

    def _on_direct(self, operation: operations.StoreOperation | _Call, done: asyncio.Future[Any]) -> None:
        self._running, error = None, done.exception()
        self.buffer.refresh(self.store)
        if isinstance(operation, _Call):
            _resolve(operation.future, error or done.result())
        elif error is not None:
            self._fail(operation, error)
        elif not self._is_closed:
            self._has_failed &= not isinstance(operation, operations.AppendRecords)
            self._on_event(structs.replace(done.result(), position=self.buffer.position))
        self.start()

    # Failures

    def _fail(self, operation: operations.StoreOperation, error: BaseException) -> None:
        assert isinstance(error, Exception)
        self._has_failed |= not isinstance(operation, operations.ReadChunk | operations.ReadLog)
        if not isinstance(operation, operations.ReadChunk):
            self._drop()
        if self._is_closed:
            return
        event = StoreFailed(operation, error, self.buffer.position)
        if self._should_reopen(event):
            self._reopen_task = asyncio.create_task(self._reopen(event), name=f"reopen {self.store.path}")
        else:
            self._on_event(event)

    def _should_reopen(self, event: StoreFailed) -> bool:
        if not isinstance(event.error, SyncFailed):
            return False
        if self._reopen_at is None:
            self._reopen_at = self._loop.time() + REOPEN_DELAY_S
        return self._loop.time() >= self._reopen_at

    async def _reopen(self, failed: StoreFailed) -> None:
        """Reopen the store. Once the old one is closed there is no fallback, so I/O errors are retried indefinitely."""
        if reads := [each for each in (self._reading, *self._long_reads) if each is not None]:
            await asyncio.wait(reads)
        while not self._is_closed:
            try:
                await self._loop.run_in_executor(self._pool, copy_wal, self.store.path)
                self._is_readable = False
                logged = self.buffer.records_from(self.store.position().last + 1)
                self.store = await self._loop.run_in_executor(self._pool, reopen_store, self.store, logged)
                self.buffer.refresh(self.store)
                failed, self._reopen_at, self._is_readable = (
                    structs.replace(failed, position=self.buffer.position),
                    None,
                    True,
                )
                break
            except Exception as error:
                _log.warning("cannot reopen %s: %s", self.store.path, error)
                if self._is_readable:
                    self._reopen_at = self._loop.time() + REOPEN_DELAY_S
                    break
                if isinstance(error, CorruptData) or not isinstance(error, OSError | CoordinatorError):
                    failed = structs.replace(failed, error=error, position=None)
                    break
            await asyncio.sleep(REOPEN_DELAY_S)
        self._reopen_task = None
        if not self._is_closed:
            self._drop()
            self._on_event(failed)
            self.start()

    def _on_chunk(self, chunk: operations.ReadChunk, done: asyncio.Future[StoreDone]) -> None:
        is_dropped, self._reading, self._is_reading_dropped = self._is_reading_dropped, None, False
        error = done.exception()
        if is_dropped:
            pass  # The requester has since seen a failure and no longer expects this result.
        elif error is not None:
            self._queued.append(chunk)
        elif not self._is_closed:
            self._on_event(done.result())
        self.start()

    def _drop(self) -> None:
        _cancel(self._queued)
        self._queued.clear()
        self._chunk_reads.clear()
        self._is_reading_dropped = self._reading is not None

    async def close(self, *, checkpoints: bool = True) -> None:
        """Drop queued operations, wait for running ones, and flush and close the store."""
        self._is_closed = True
        self._drop()
        if running := [each for each in (self._running, self._reading, self._reopen_task, *self._long_reads) if each]:
            await asyncio.wait(running)
        try:
            if self.buffer.is_dirty:
                await self._loop.run_in_executor(self._pool, self.buffer.flush)
            self._commits.release(self)
        except Exception as error:
            _log.warning("cannot flush %s; keeping the commit log with it: %s", self.store.path, error)
            await self._commits.detach(self)
        finally:
            await self._loop.run_in_executor(self._pool, partial(self.store.close, checkpoints=checkpoints))


def _cancel(dropped: Iterable[operations.StoreOperation | _Call]) -> None:
    for operation in dropped:
        if isinstance(operation, _Call):
            operation.future.cancel()


def _resolve(future: asyncio.Future[Any], outcome: object) -> None:
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def _perform(store: ShardStore, operation: operations.StoreOperation) -> StoreDone:
    done = StoreDone(operation, store.position())
    match operation:
        case operations.SeeEpoch(epoch):
            store.see_epoch(epoch)
            store.release_memory()
        case operations.AppendRecords(records):
            store.append(records)
        case operations.TruncateLog(last):
            store.truncate(last)
        case operations.ApplyLog(up_to, keeps_tombstones):
            digest = store.apply(up_to, keeps_tombstones=keeps_tombstones)
            return StoreDone(operation, store.position(), digest=digest)
        case operations.ReadLog(_, first):
            records = tuple(store.read_log(first, records_max=READ_RECORDS_MAX, bytes_max=READ_BYTES_MAX))
            return structs.replace(done, records=records)
        case operations.ReadChunk(_, cursor):
            return structs.replace(done, chunk=store.read_chunk(cursor, bytes_max=CHUNK_BYTES))
        case operations.BeginCopy(start, start_epoch):
            preserve_store(store)
            store.begin_copy(start, start_epoch)
        case operations.MergeChunk(chunk):
            store.merge_chunk(chunk)
        case operations.FinishCopy():
            store.finish_copy()
        case operations.TryWrite():
            store.try_write()
        case _:
            assert_never(operation)
    return StoreDone(operation, store.position())
