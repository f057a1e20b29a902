"""Run one store's operations in a thread pool, in FIFO order and one batch at a time.

Operations queued while a batch runs form the next batch. Each success is reported as StoreDone. A failure drops all
later operations, batched or queued, because they assumed that it would succeed. Chunk reads are the exception, since
nothing depends on them.

Chunks are read concurrently with the batches, so writes never wait for them. A failed chunk read is retried in the main
queue. All copy work on a worker shares one thread: the GIL changes hands at every row, so parallel readers mostly block
each other and the event loop. That thread has a lower priority; otherwise, with few cores, event loops wait for a CPU
twice as long as they run. It does not get the lowest priority, because it may be preempted while holding the GIL.

After a failed fsync the store rejects writes. The first rejection after REOPEN_DELAY_S reopens it between two batches
(reopen.py). That operation is still reported as failed, with the reopened store's position.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar, assert_never, cast

from coordinator.model.errors import CoordinatorError, CorruptData
from worker_agent.replication import interface
from worker_agent.replication.interface import StoreDone, StoreFailed
from worker_agent.storage.database import SyncFailed
from worker_agent.storage.interface import Reader
from worker_agent.storage.reopen import copy_wal, reopen_store
from worker_agent.storage.retention import preserve_store
from worker_agent.storage.store import ShardStore

CHUNK_BYTES = 512 << 10
"""Approximate size of a copy chunk."""
READ_RECORDS_MAX = 2_000
READ_BYTES_MAX = 1 << 20
"""Size limit of one log read for a peer."""
REOPEN_DELAY_S = 3.0
"""Minimum delay before reopening a store, after a failed fsync or a failed attempt to reopen."""

COPIES_NICE = 10
"""Niceness of the copy thread, relative to the worker."""

HUNG_WRITE_FACTOR = 3.0
"""A disk counts as hung once a single write takes this many times `lag_timeout_s`. A handoff costs more than a short
wait, and a disk that is merely slow keeps completing writes.
"""

Result = TypeVar("Result")

_log = logging.getLogger(__name__)


def make_copies_pool() -> ThreadPoolExecutor:
    """Create the worker's single low-priority thread for shard copies."""
    return ThreadPoolExecutor(1, thread_name_prefix="copies", initializer=_lower_priority)


def _lower_priority() -> None:
    # On other systems, niceness applies to the whole process.
    if sys.platform == "linux":
        thread_id = threading.get_native_id()
        with suppress(OSError):  # A sandbox may forbid this, and a failing initializer would break the pool.
            os.setpriority(os.PRIO_PROCESS, thread_id, os.getpriority(os.PRIO_PROCESS, thread_id) + COPIES_NICE)


@dataclass(frozen=True, slots=True)
class _Call:
    """An arbitrary function queued to run on the store. `future` receives its result."""

    function: Callable[[ShardStore], object]
    future: asyncio.Future[Any]


class StoreQueue:
    """A store and its pending operations. Use only on the event loop, where `on_event` is also called."""

    def __init__(
        self,
        store: ShardStore,
        pool: ThreadPoolExecutor,
        copies_pool: ThreadPoolExecutor,
        on_event: Callable[[StoreDone | StoreFailed], None],
    ) -> None:
        self.store = store
        self._pool = pool
        self._copies_pool = copies_pool
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._queued: deque[interface.StoreOperation | _Call] = deque()
        self._batch: asyncio.Future[list[StoreDone | StoreFailed | tuple[_Call, object]]] | None = None
        self._chunk_reads: deque[interface.ReadChunk] = deque()
        self._reading: asyncio.Future[list[StoreDone | StoreFailed | tuple[_Call, object]]] | None = None
        self._is_reading_dropped = False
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
        return self.store.reader() if self._is_readable else None

    def put(self, operation: interface.StoreOperation) -> None:
        """Queue an operation. Call `start` to run it."""
        if isinstance(operation, interface.ReadChunk):
            self._chunk_reads.append(operation)
        else:
            self._queued.append(operation)

    async def call(self, function: Callable[[ShardStore], Result]) -> Result | None:
        """Run `function(store)` in queue order and return its result, or None if it was dropped. Errors propagate."""
        if self._is_closed:
            return None
        future: asyncio.Future[Any] = self._loop.create_future()
        self._queued.append(_Call(function, future))
        self.start()
        await asyncio.wait([future])
        return None if future.cancelled() else cast("Result", future.result())

    def start(self) -> None:
        """Start the next batch and the next chunk read, each unless one is already running."""
        if self._is_closed or self._reopen_task is not None:
            return
        if self._reading is None and self._chunk_reads:
            chunk = self._chunk_reads.popleft()
            self._reading = self._loop.run_in_executor(
                self._copies_pool, _perform_batch, self.store, (chunk,), _perform
            )
            self._reading.add_done_callback(partial(self._on_chunk, chunk))
        if self._batch is not None or not self._queued:
            return
        batch = tuple(self._queued)
        self._queued.clear()
        has_rows = any(isinstance(operation, interface.MergeChunk) for operation in batch)
        pool = self._copies_pool if has_rows else self._pool
        self._batch = self._loop.run_in_executor(pool, _perform_batch, self.store, batch, self._perform_timed)
        self._batch.add_done_callback(partial(self._on_batch, batch))

    def _perform_timed(self, store: ShardStore, operation: interface.StoreOperation) -> StoreDone:
        """Run an operation in a pool thread. Time only small writes, since copies are slow even on a good disk."""
        if isinstance(operation, interface.AppendRecords | interface.ApplyLog | interface.SeeEpoch):
            self._writing_since = self._loop.time()
        try:
            return _perform(store, operation)
        finally:
            self._writing_since = None

    def _on_batch(
        self,
        batch: Sequence[interface.StoreOperation | _Call],
        done: asyncio.Future[list[StoreDone | StoreFailed | tuple[_Call, object]]],
    ) -> None:
        events = done.result()
        for event in events:
            if _drops_others(event):
                # Also drop what the earlier events of this batch queued. The replica forgets it on failure.
                self._drop()
                _cancel(batch[len(events) :])
            if isinstance(event, tuple):
                call, outcome = event
                _resolve(call.future, outcome)
            elif not self._is_closed and isinstance(event, StoreFailed) and self._should_reopen(event):
                self._reopen_task = asyncio.create_task(self._reopen(event), name=f"reopen {self.store.path}")
            elif not self._is_closed:
                self._on_event(event)
        self._batch = None
        self.start()

    def _should_reopen(self, event: StoreFailed) -> bool:
        if not isinstance(event.error, SyncFailed):
            return False
        if self._reopen_at is None:
            self._reopen_at = self._loop.time() + REOPEN_DELAY_S
        return self._loop.time() >= self._reopen_at

    async def _reopen(self, failed: StoreFailed) -> None:
        """Reopen the store. Once the old one is closed there is no fallback, so I/O errors are retried indefinitely."""
        if self._reading is not None:
            await asyncio.wait([self._reading])
        while not self._is_closed:
            try:
                await self._loop.run_in_executor(self._pool, copy_wal, self.store.path)
                self._is_readable = False
                self.store = await self._loop.run_in_executor(self._pool, reopen_store, self.store)
                failed, self._reopen_at, self._is_readable = replace(failed, position=self.store.position()), None, True
                break
            except Exception as error:
                _log.warning("cannot reopen %s: %s", self.store.path, error)
                if self._is_readable:
                    self._reopen_at = self._loop.time() + REOPEN_DELAY_S
                    break
                if isinstance(error, CorruptData) or not isinstance(error, OSError | CoordinatorError):
                    failed = replace(failed, error=error, position=None)
                    break
            await asyncio.sleep(REOPEN_DELAY_S)
        self._reopen_task = None
        if not self._is_closed:
            self._drop()
            self._on_event(failed)
            self.start()

    def _on_chunk(
        self, chunk: interface.ReadChunk, done: asyncio.Future[list[StoreDone | StoreFailed | tuple[_Call, object]]]
    ) -> None:
        is_dropped, self._reading, self._is_reading_dropped = self._is_reading_dropped, None, False
        [event] = done.result()
        if is_dropped:
            pass  # The requester has since seen a failure and no longer expects this result.
        elif isinstance(event, StoreFailed):
            self._queued.append(chunk)
        elif isinstance(event, StoreDone) and not self._is_closed:
            self._on_event(event)
        self.start()

    def _drop(self) -> None:
        _cancel(self._queued)
        self._queued.clear()
        self._chunk_reads.clear()
        self._is_reading_dropped = self._reading is not None

    async def close(self, *, checkpoints: bool = True) -> None:
        """Drop queued operations, wait for running ones, and close the store."""
        self._is_closed = True
        self._drop()
        if running := [task for task in (self._batch, self._reading, self._reopen_task) if task is not None]:
            await asyncio.wait(running)
        await self._loop.run_in_executor(self._pool, partial(self.store.close, checkpoints=checkpoints))


def _cancel(dropped: Iterable[interface.StoreOperation | _Call]) -> None:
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


def _perform_batch(
    store: ShardStore,
    batch: Sequence[interface.StoreOperation | _Call],
    perform: Callable[[ShardStore, interface.StoreOperation], StoreDone],
) -> list[StoreDone | StoreFailed | tuple[_Call, object]]:
    """Run operations in order in a pool thread, stopping at the first failure."""
    events: list[StoreDone | StoreFailed | tuple[_Call, object]] = []
    for operation in batch:
        if isinstance(operation, _Call):
            try:
                events.append((operation, operation.function(store)))
            except Exception as error:
                events.append((operation, error))
            continue
        try:
            events.append(perform(store, operation))
        except Exception as error:
            position = None
            try:
                position = store.position()
            except Exception:
                _log.exception("cannot read the store position")
            events.append(StoreFailed(operation, error, position))
            if _drops_others(events[-1]):
                break
    return events


def _drops_others(event: object) -> bool:
    """Return whether an event invalidates later operations. Any failure does, except that of a chunk read."""
    return isinstance(event, StoreFailed) and not isinstance(event.operation, interface.ReadChunk)


def _perform(store: ShardStore, operation: interface.StoreOperation) -> StoreDone:
    done = StoreDone(operation, store.position())
    match operation:
        case interface.SeeEpoch(epoch):
            store.see_epoch(epoch)
        case interface.AppendRecords(records):
            store.append(records)
        case interface.TruncateLog(last):
            store.truncate(last)
        case interface.ApplyLog(up_to, keeps_tombstones):
            digest = store.apply(up_to, keeps_tombstones=keeps_tombstones)
            return StoreDone(operation, store.position(), digest=digest)
        case interface.ReadLog(_, first):
            records = tuple(store.read_log(first, records_max=READ_RECORDS_MAX, bytes_max=READ_BYTES_MAX))
            return replace(done, records=records)
        case interface.ReadChunk(_, cursor):
            return replace(done, chunk=store.read_chunk(cursor, bytes_max=CHUNK_BYTES))
        case interface.BeginCopy(start, start_epoch):
            preserve_store(store)
            store.begin_copy(start, start_epoch)
        case interface.MergeChunk(chunk):
            store.merge_chunk(chunk)
        case interface.FinishCopy():
            store.finish_copy()
        case interface.TryWrite():
            store.try_write()
        case _:
            assert_never(operation)
    return StoreDone(operation, store.position())
