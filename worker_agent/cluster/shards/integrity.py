"""Verify one shard's store and handle corruption.

If another copy exists, a corrupt replica is abandoned: it reports LOST, its files are not reused, and it is replaced
from another worker. The last copy keeps serving its intact rows and reports the corruption to the leader, which shows
it to operators. It is abandoned once another worker has a copy.

Until then, it repairs what can be derived from its rows: it rebuilds an index, and drops applied log records. A corrupt
row must be overwritten or deleted, so its batch is read again every few seconds. The report ends after a whole pass
during which nobody has found corruption.

Scrubs, requests and copies can all find corruption. A last copy is fully verified before it is copied or split.
Otherwise a receiver could replace a good older copy with it, or a split could lose half a shard to one bad page.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from coordinator.api.v1 import session_pb2
from coordinator.common.model.errors import CorruptData
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.storage.files import CorruptIndex
from worker_agent.cluster.storage.interface import StoreFull
from worker_agent.cluster.storage.queue import StoreQueue
from worker_agent.cluster.storage.scan import SCRUB_BYTES, SCRUB_ROWS, is_past_rows
from worker_agent.cluster.storage.store import ShardStore

VERIFIED_TTL_S = 600.0
VERIFICATION_ERROR_TTL_S = 5.0
"""How long a successful and a failed verification of a last copy remain valid."""
FAILURES_MAX = 50
RETRY_DELAY_S = 0.1
RECHECK_S = 5.0
"""Interval at which a shard's only in-sync replica rereads a corrupt batch, to see whether it has been repaired."""


_log = logging.getLogger(__name__)


class StoreIntegrity:
    """Tracks the integrity of one shard's store. Use it only on the event loop."""

    def __init__(
        self,
        shard_id: int,
        scrub_stats: ScrubStats,
        *,
        queue: Callable[[], StoreQueue | None],
        is_last_copy: Callable[[], bool],
        abandon: Callable[[CorruptData], None],
        on_repaired: Callable[[], None],
    ) -> None:
        """Create a tracker. `queue` returns the store's queue while it is in use; `abandon` stops the replica."""
        self._shard_id = shard_id
        self._scrub_stats = scrub_stats
        self._queue = queue
        self._is_last_copy = is_last_copy
        self._abandon = abandon
        self._on_repaired = on_repaired
        self.corruption = ""
        """The error message for corruption found while this is the shard's only in-sync replica; empty if none."""
        self.is_abandoned = False
        """Whether the replica was stopped because its store is corrupt. Its files must not be reused."""
        self._verification_error = ""
        """The error from the latest verification of a last copy."""
        self._verified_until_s = 0.0
        """When the latest verification expires."""
        self._verification: asyncio.Task[None] | None = None
        self._on_verified: list[Callable[[], None]] = []
        self._repair: asyncio.Task[None] | None = None
        self._found_this_pass = False
        """Corruption was found during the repair's current pass, possibly in rows that it had already checked."""
        self._has_corrupt_index = False

    def report_corruption(self, error: CorruptData) -> bool:
        """Abandon the corrupt replica and return True. If no other is in sync, start a repair and return False."""
        self._scrub_stats.record_corrupt(self._shard_id)
        if self._is_last_copy():
            message = error.problem  # The advice assumes another copy.
            if not self.corruption:
                _log.error("shard %d: the last copy is corrupt and stays in service: %s", self._shard_id, message)
            self.corruption = message
            self._found_this_pass = True
            self._has_corrupt_index |= isinstance(error, CorruptIndex)
            if self._repair is None or self._repair.done():
                self._repair = asyncio.create_task(self._repair_last_copy(), name=f"repair shard {self._shard_id}")
            return False
        if not self.is_abandoned:
            _log.error("shard %d is corrupt: %s", self._shard_id, error)
            self.is_abandoned = True
            self._abandon(error)
        return True

    def on_replicas_changed(self) -> None:
        """Abandon a corrupt copy if it is no longer the last one."""
        if self.corruption and not self._is_last_copy():
            self.report_corruption(CorruptData(self.corruption))

    def reset(self) -> None:
        """Forget all findings and cancel a running verification, because the store is being replaced."""
        self.stop_repair()
        if self._verification is not None:
            self._verification.cancel()
        self._verification, self._on_verified = None, []
        self.corruption, self.is_abandoned, self._verification_error, self._verified_until_s = "", False, "", 0.0

    def stop_repair(self) -> None:
        """Cancel the repair of a last copy, because its store is being closed."""
        if self._repair is not None:
            self._repair.cancel()
            self._repair = None

    async def _repair_last_copy(self) -> None:
        while self._found_this_pass:
            await asyncio.sleep(RECHECK_S)
            self._found_this_pass = False
            cursor = await self._pass_batch(b"")
            while cursor:
                cursor = await self._pass_batch(cursor)
        _log.info("shard %d: no corruption remains", self._shard_id)
        self.corruption = ""
        self._scrub_stats.record_intact(self._shard_id)
        self._on_repaired()

    async def _pass_batch(self, cursor: bytes) -> bytes:
        """Wait until a batch is intact, repairing what needs no operator. Return the next cursor."""
        while True:
            if self._has_corrupt_index:
                _log.warning("shard %d: rebuilding its indexes", self._shard_id)
                self._has_corrupt_index = False
                if await self._query(lambda queue: queue.call(_rebuild_indexes)):
                    self._on_repaired()  # Timers must not wait for a corrupt row elsewhere.
            next_cursor = await self._check_batch(cursor)
            if next_cursor is not None:
                return next_cursor
            is_in_log = bool(cursor) and is_past_rows(cursor)
            if is_in_log:
                await self._query(lambda queue: queue.call(ShardStore.drop_applied_log))
            await asyncio.sleep(RECHECK_S)

    async def _query[Result](self, query: Callable[[StoreQueue], Awaitable[Result]]) -> Result | None:
        """Run `query` on the store's queue. Returns None if the store is unavailable or corrupt."""
        queue = self._queue()
        if queue is None:
            return None
        try:
            return await query(queue)
        except (OSError, StoreFull) as error:
            _log.warning("shard %d cannot be read now: %s", self._shard_id, error)
        except CorruptData as error:
            if queue is self._queue():
                self.report_corruption(error)
        return None

    async def stats(self) -> tuple[session_pb2.ShardStats | None, int | None]:
        """Return the shard's statistics and row count. For an unreadable store, report only its corruption."""
        found = await self._query(StoreQueue.stats)
        if found is None:
            corruption = self.corruption
            return session_pb2.ShardStats(shard_id=self._shard_id, corruption=corruption) if corruption else None, None
        stats = session_pb2.ShardStats(
            shard_id=self._shard_id,
            users=found.users - found.reserved_users,
            reserved_users=found.reserved_users,
            bytes=found.bytes,
            median_hash=found.median_hash,
            dominant_user=found.dominant_user,
            corruption=self.corruption,
        )
        return stats, found.rows

    @property
    def verification_error(self) -> str:
        """Why a last copy cannot be copied or split; empty if it can. Corruption in the log alone does not count."""
        return self._verification_error if self._is_last_copy() else ""

    @property
    def is_verified(self) -> bool:
        """Whether a copy or split can skip verification, because another copy exists or the result is recent."""
        return not self._is_last_copy() or asyncio.get_running_loop().time() < self._verified_until_s

    def verify(self, on_done: Callable[[], None]) -> None:
        """Verify all rows in the background, set `verification_error`, and call `on_done`.

        Concurrent callers share one verification. `reset` cancels it without calling `on_done`.
        """
        self._on_verified.append(on_done)
        if self._verification is None or self._verification.done():
            self._verification = asyncio.create_task(self._verify(), name=f"verify shard {self._shard_id}")

    async def _verify(self) -> None:
        self._verification_error = await self._verify_rows()
        ttl_s = VERIFICATION_ERROR_TTL_S if self._verification_error else VERIFIED_TTL_S
        self._verified_until_s = asyncio.get_running_loop().time() + ttl_s
        callbacks, self._on_verified, self._verification = self._on_verified, [], None
        for callback in callbacks:
            callback()

    async def _verify_rows(self) -> str:
        """Read all rows and return an error message, or an empty string if they are intact."""
        cursor, failures, problem = b"", 0, "the store is temporarily unreadable"
        while (queue := self._queue()) is not None and failures < FAILURES_MAX:
            try:
                found = await queue.read(partial(ShardStore.scrub_batch, cursor=cursor))
            except CorruptData as error:
                if queue is self._queue():
                    self.report_corruption(error)
                return error.problem
            except OSError as error:
                found, problem = None, str(error)
            if found is None:  # A failed write also drops the operations queued after it.
                failures += 1
                await asyncio.sleep(RETRY_DELAY_S)
            elif is_past_rows(cursor := found[0]):
                return ""
        return problem

    async def rows(self) -> int:
        """Estimate the rows and log records to scrub, counting large ones as several; 0 without a store."""
        found = await self._query(StoreQueue.stats)
        if found is None:
            return 0
        return max(1, found.rows + found.requests + found.log_records, found.bytes * SCRUB_ROWS // SCRUB_BYTES)

    async def scrub(self, cursor: bytes) -> bytes:
        """Check one batch and return the next cursor, which is empty at the end."""
        return await self._check_batch(cursor) or b""

    async def _check_batch(self, cursor: bytes) -> bytes | None:
        """Return the cursor after a batch, or None if it is corrupt or cannot be read now."""
        checked = await self._query(lambda queue: queue.read(lambda store: store.scrub_batch(cursor)))
        if checked is None:
            return None
        next_cursor, size = checked
        self._scrub_stats.bytes += size
        return next_cursor


def _rebuild_indexes(store: ShardStore) -> bool:
    """Rebuild the store's indexes. Returns True, because the caller gets None for a dropped or failed call."""
    store.rebuild_indexes()
    return True
