"""Group commit across all shards of a worker. One round of group commit is called a tick.

Each tick writes the waiting appends of all stores to the commit log (commit_log.py) as one frame, with one thread
hand-over and one sync. Appends that arrive meanwhile form the next tick. The records then stay in their stores' buffers
(buffer.py), which are flushed in the background, oldest first.

Invariants:
1. A frame is overwritten or deleted only when every store with records in it has been flushed or has its own link to
   the file. The size of the log therefore also bounds the buffers' memory.
2. A closed store does not depend on the shared file, so it can be inspected, split, moved or deleted on its own.
   Closing flushes it, and `recover` redoes the log after a crash. If either fails, the store gets a link to the file,
   which it redoes when it is next opened.
3. A file that has failed or been linked is never written again. It is replaced once all stores are flushed.

While the log is full or unavailable, stores append directly with a sync each.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.threads import in_thread
from worker_agent.cluster.storage.commit_log import COMMIT_LOG_NAME, CommitLog, RedoEntry, encode_frame, read_entries
from worker_agent.cluster.storage.files import link_commit_log, store_path
from worker_agent.cluster.storage.interface import StoreFull
from worker_agent.cluster.storage.pools import Pools
from worker_agent.cluster.storage.store import ShardStore, StoreSettings

LOG_BYTES = 8 << 20
"""Capacity of the commit log file, a ring buffer. Flushes run back to back while more than half of it is in use."""
PAGE_BYTES = 4_096
FLUSH_AGE_S = 10.0
"""The age at which a buffer is flushed. Flushing sooner is costly: even a tiny flush writes some twenty pages, and a
checkpoint writes them again."""
FLUSH_INTERVAL_S = 0.1
"""Minimum time between flushes of buffers older than FLUSH_AGE_S, so that their cost does not grow with the shards."""
RETRY_DELAY_S = 1.0
"""Delay between attempts to create the log."""
REPLACE_TIMEOUT_S = 10.0
REPLACE_POLL_S = 0.01

_log = logging.getLogger(__name__)


class Committer(Protocol):
    """The interface through which `CommitLoop` tells a `StoreQueue` that an append has ended or a flush is due."""

    store: ShardStore
    flush_factor: int

    def on_logged(self, error: BaseException | None) -> None:
        """Complete an append. StoreFull means that it was not written; after any other error it may have been."""

    def request_flush(self) -> bool:
        """Flush the buffer soon and then call `CommitLoop.release`. Returns False if it cannot be flushed now."""
        ...


class _Pin(NamedTuple):
    """The log offset and time of a store's oldest unflushed write."""

    offset: int
    since_s: float


class CommitLoop:
    """The commit log of one directory of stores. Use only on the event loop, and call `recover` first."""

    def __init__(self, directory: Path, pools: Pools | None = None, log_bytes: int = LOG_BYTES) -> None:
        self.pools = pools or Pools()
        self.syncs = 0
        self.records = 0
        """Number of records made durable in the commit log. `syncs` counts the fsyncs that this took."""
        self._path = directory / COMMIT_LOG_NAME
        self._log_bytes = log_bytes
        self._loop = asyncio.get_running_loop()
        self._file: CommitLog | None = None
        self._is_usable = False
        self._deletions = 0
        """How often the file has been deleted."""
        self._is_recovered = False
        self._recovery_lock = asyncio.Lock()
        self._create_at_s = 0.0
        self._head = 0
        """Offset of the next frame. Offsets keep growing; the file position is the remainder by the ring size."""
        self._pins: dict[Committer, _Pin] = {}
        """Stores with unflushed writes, oldest first."""
        self._waiting: list[tuple[Committer, RedoEntry]] = []
        self._deferred: OrderedDict[Callable[[], None], None] = OrderedDict()
        self._next_tick: dict[Callable[[], None], None] = {}
        self._is_scheduled = False
        self._writing: asyncio.Future[None] | None = None
        self._flush_timer: asyncio.TimerHandle | None = None

    async def recover(self, settings: StoreSettings) -> None:
        """Reapply the previous process's log into its stores, unless that is already done. Raises OSError."""
        async with self._recovery_lock:
            if self._is_recovered:
                return
            run = partial(self._loop.run_in_executor, self.pools.openings)
            entries = await self._loop.run_in_executor(self.pools.openings, read_entries, self._path)
            recoveries = [run(_redo, self._path, each, settings) for each in entries.values()]
            for error in await asyncio.gather(*recoveries, return_exceptions=True):
                if isinstance(error, BaseException):
                    raise error
            await self._create()
            self._is_recovered = True

    async def _create(self) -> None:
        self._create_at_s = self._loop.time() + RETRY_DELAY_S
        try:
            await self.pools.commits.run(self._replace_file)
            self._is_usable = True
        except (OSError, StoreFull) as error:
            _log.debug("cannot create the commit log: %s", error)
        finally:
            self._writing = None

    def _replace_file(self) -> None:
        if self._file is not None:
            self._file.close()
        self._path.unlink(missing_ok=True)
        self._deletions += 1
        self._file = CommitLog(self._path)

    async def replace_log(self) -> bool:
        """Flush all stores and delete the file, with its old frames. Returns False if a store still needs it."""
        deletions, end_s = self._deletions, self._loop.time() + REPLACE_TIMEOUT_S
        while self._deletions == deletions and self._is_recovered and self._loop.time() < end_s:
            self._is_usable = False
            self._flush_if_urgent()
            if not (self._pins or self._writing):
                self._writing = asyncio.create_task(self._create(), name="create the commit log")
            await asyncio.sleep(REPLACE_POLL_S)
        return self._deletions != deletions

    # Ticks

    def defer(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop, unless already pending. Its appends join the next group commit."""
        self._deferred[callback] = None
        if not self._is_scheduled:
            self._schedule()

    def defer_until_tick(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` like `defer`, but only after any commit log write in progress has been synced.

        The records that accumulate meanwhile are then handled as one batch, and also share their frames.
        """
        if self._writing is None or not self._is_usable:
            self.defer(callback)
        else:
            self._next_tick[callback] = None

    def append(self, committer: Committer, entry: RedoEntry) -> bool:
        """Queue an append for the next group commit. Returns False if the commit log is unavailable."""
        if self._is_usable:
            self._waiting.append((committer, entry))
            self._schedule()
        elif self._is_recovered and not (self._pins or self._writing) and self._loop.time() >= self._create_at_s:
            self._writing = asyncio.create_task(self._create(), name="create the commit log")
        return self._is_usable

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._tick)

    def _tick(self) -> None:
        while self._deferred:
            self._isolate(self._deferred.popitem(last=False)[0])
        self._is_scheduled = False
        if self._waiting and self._writing is None:
            batch, self._waiting = self._waiting, []
            self._write(batch)

    def _isolate(self, callback: Callable[..., None], *arguments: object) -> None:
        """Run one shard's callback, so that a bug in it cannot stall the other shards."""
        try:
            callback(*arguments)
        except Exception as error:
            self._loop.call_exception_handler({"message": "internal error in a shard", "exception": error})

    def _write(self, batch: Sequence[tuple[Committer, RedoEntry]]) -> None:
        frame = encode_frame([entry for _, entry in batch])
        start = self._head if self._pins else 0
        if start % PAGE_BYTES + len(frame) % PAGE_BYTES > PAGE_BYTES:  # The sync would write one page more.
            start += -start % PAGE_BYTES
        if start % self._log_bytes + len(frame) > self._log_bytes:
            start += -start % self._log_bytes
        oldest = next(iter(self._pins.values())).offset if self._pins else start
        if self._file is None or not self._is_usable or start + len(frame) - oldest > self._log_bytes:
            for committer, _ in batch:
                self._isolate(committer.on_logged, StoreFull("the commit log is full"))
            return
        self._head = start
        for committer, _ in batch:
            self.pin(committer)
        self._head += len(frame)
        on_done = partial(self._on_written, batch)
        self._writing = self.pools.commits.run(self._file.write, start % self._log_bytes, frame, on_done=on_done)

    def _on_written(self, batch: Sequence[tuple[Committer, RedoEntry]], done: asyncio.Future[None]) -> None:
        self._writing = None
        if (error := done.exception()) is not None:
            _log.warning("cannot write the commit log; shards sync separately until it is replaced: %s", error)
            self._is_usable = False
        else:
            self.syncs += 1
            self.records += sum([len(entry.records) for _, entry in batch])
        for committer, _ in batch:
            self._isolate(committer.on_logged, error)
        self._flush_if_urgent()
        self._deferred |= self._next_tick
        self._next_tick.clear()
        if self._waiting or self._deferred:
            self._schedule()  # Not at once, so that a secondary sends its acks before it applies earlier records.

    # Flushes

    def pin(self, committer: Committer) -> None:
        """Record that a store has unflushed writes, so that its commit log frames are kept until `release`."""
        if committer not in self._pins:
            self._pins[committer] = _Pin(self._head, self._loop.time())
            if self._flush_timer is None:
                self._flush_timer = self._loop.call_later(FLUSH_AGE_S, self._flush_oldest)

    def release(self, committer: Committer) -> None:
        """Record that a store no longer needs the log."""
        self._pins.pop(committer, None)
        self._flush_if_urgent()

    async def detach(self, committer: Committer) -> None:
        """Hard-link the commit log beside a store that is closing unflushed, to be reapplied when it is next opened.

        If linking fails, the store is not released, so the shared log file is kept.
        """
        self._is_usable = False
        path = committer.store.path
        try:
            await self.pools.commits.run(link_commit_log, self._path, path)
        except OSError as error:
            _log.error("cannot link the commit log to %s; shards sync separately until a restart: %s", path, error)
        else:
            self.release(committer)

    def _flush_if_urgent(self) -> None:
        for committer, pin in self._pins.items():
            is_urgent = not self._is_usable or self._head - pin.offset > self._log_bytes // 2
            if not is_urgent or committer.request_flush():
                return

    def _flush_oldest(self) -> None:
        self._flush_timer, now_s = None, self._loop.time()
        for committer, pin in self._pins.items():
            age_s = now_s - pin.since_s
            if age_s < FLUSH_AGE_S or (age_s >= committer.flush_factor * FLUSH_AGE_S and committer.request_flush()):
                break
        if self._pins:
            delay_s = next(iter(self._pins.values())).since_s + FLUSH_AGE_S - now_s
            self._flush_timer = self._loop.call_later(max(delay_s, FLUSH_INTERVAL_S), self._flush_oldest)

    async def close(self) -> None:
        """Delete the log unless a store still needs it, and stop the threads. Close all stores first."""
        if self._writing is not None:
            await asyncio.wait([self._writing])
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        await in_thread(self._close)

    def _close(self) -> None:
        self.pools.shutdown()
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
                if not self._pins:
                    self._path.unlink()


def _redo(log_path: Path, entries: Sequence[RedoEntry], settings: StoreSettings) -> None:
    """Reapply one shard's entries to its store, or link the log to the store if that fails. Raises OSError."""
    path = store_path(log_path.parent, entries[0].shard_id)
    if not path.exists():
        return
    try:
        ShardStore(path, settings, entries).close(checkpoints=False)
    except (OSError, CoordinatorError) as error:
        _log.warning("cannot reapply the commit log to %s: %s", path, error)
        link_commit_log(log_path, path)
