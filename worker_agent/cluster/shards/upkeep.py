"""Maintain a worker's disk: report its usage, release free pages, and purge the data of erased users.

Deleted rows stay readable in a store's log, free pages and write-ahead log, and in the commit log. A store notes each
erasure in the transaction that applies it, so every replica purges itself, also after a crash or a long absence. The
commit log is replaced at intervals, which also covers the shards that have left this worker.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from weakref import WeakKeyDictionary

from coordinator.common.model import key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.space import measure_space
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import next_tick, until_tick_s
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.state.space import FULL, LOW
from worker_agent.cluster.storage.store import ShardStore

FILL_BYTES_PER_S = 200 << 20
"""Assumed maximum rate at which the disk fills up, which determines how often its free space is measured.

The next measurement comes before writes at this rate could reach the LOW level, with a delay between MEASURE_S_MIN and
MEASURE_S_MAX.
"""
MEASURE_S_MIN, MEASURE_S_MAX = 0.1, 5.0
INTERVAL_S = 5.0
FREE_BYTES_KEPT = 4 << 20
"""Bytes of free pages that a store keeps instead of returning them to the file system, unless disk space is low.

Trimming the store's log frees 2 MiB, which it soon needs again.
"""
PURGE_TIME_SHARE = 0.05
"""Fraction of the time that a shard may spend on purges, which rewrite its file without erased users' data.

A purge copies the whole shard, so a pause follows it. Erasures during the pause share the next purge.
"""
PURGE_WAIT_S_MAX = 600.0

_log = logging.getLogger(__name__)


class DiskUpkeep:
    """Measures a worker's free disk space, shrinks its stores and purges erased users' data, in the background."""

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self.level = 0
        """How full this worker's disk is: LOW or FULL (state/space.py), or 0 if it has enough free space."""
        self._purges: WeakKeyDictionary[LocalShard, tuple[float, str]] = WeakKeyDictionary()
        """When each shard may be purged again, and why its last attempt failed."""

    async def run(self) -> None:
        """Periodically measure the disk, purge and shrink the stores, and replace the commit log, until cancelled."""
        await asyncio.gather(self._measure(), self._clean_stores(), self._replace_commit_log())

    async def _measure(self) -> None:
        while True:
            delay_s = until_tick_s(MEASURE_S_MAX)
            with suppress(OSError):
                free_bytes, reserve_bytes = await in_thread(measure_space, self._shards.directory)
                self.level = FULL if free_bytes < reserve_bytes else LOW if free_bytes < 2 * reserve_bytes else 0
                self._shards.announce_disk_level(self.level)
                delay_s = min(delay_s, max(MEASURE_S_MIN, (free_bytes - 2 * reserve_bytes) / FILL_BYTES_PER_S))
            await asyncio.sleep(delay_s)

    async def _replace_commit_log(self) -> None:
        while True:
            await asyncio.sleep(PURGE_WAIT_S_MAX)
            await self._shards.commits.replace_log()

    async def _clean_stores(self) -> None:
        while True:
            await next_tick(INTERVAL_S)
            for shard in self._shards.shards:
                await self._purge(shard)
                with suppress(OSError, CoordinatorError):  # The shard's own writes report a failing disk.
                    await self._shrink(shard)

    async def _purge(self, shard: LocalShard) -> None:
        loop = asyncio.get_running_loop()
        start_s, (due_s, problem) = loop.time(), self._purges.get(shard, (0.0, ""))
        if not (queue := shard.active_queue()) or not queue.store.needs_purge or start_s < due_s:
            return
        if shard.view.joining or not queue.store.position().is_complete:  # A copy needs the tombstones.
            return
        try:
            await queue.purge()
            problem = ""
        except (OSError, CoordinatorError) as error:
            if not problem:
                _log.warning("shard %d: cannot purge erased users yet: %s", shard.shard_id, error)
            problem = str(error)
        self._purges[shard] = start_s + min((loop.time() - start_s) / PURGE_TIME_SHARE, PURGE_WAIT_S_MAX), problem

    async def _shrink(self, shard: LocalShard) -> None:
        while (queue := shard.active_queue()) and queue.store.free_bytes > (0 if self.level else FREE_BYTES_KEPT):
            if not await queue.call(ShardStore.shrink, flushes=False):
                return

    async def purge_copies(self, user: str, generation: int) -> list[str]:
        """Remove an erased user from the unused stores, and describe the files that may still hold the data."""
        if not self._shards.is_swept:
            return ["any file (the worker is starting)"]
        return await self._shards.retained.purge(user, generation, [shard.shard_id for shard in self._shards.shards])

    async def find_remains(self, user: str, generation: int) -> list[str]:
        """Describe the files that may still hold what a user stored before an erasure."""
        found = await self.purge_copies(user, generation)
        own_shard = self._shards.locate(key_hash(user))
        for shard in list(self._shards.shards):
            queue = shard.active_queue()
            if shard is own_shard:
                is_purged = partial(ShardStore.is_purged, user=user, generation=generation)
                has_remains = not queue or not await queue.call(is_purged)
            elif queue:
                # It may have routed the user's messages. `needs_purge` would miss a request that is still buffered.
                has_remains = bool(await queue.call(ShardStore.may_hold_any_user))
            else:
                has_remains = False
            if has_remains:
                _, problem = self._purges.get(shard, (0.0, ""))
                found.append(f"shard {shard.shard_id} ({problem or 'it is rewritten within ten minutes'})")
        # Last, because the stores may have been writing the user's records to it until now.
        if not found and not await self._shards.commits.replace_log():
            found.append("the commit log (it is replaced once all shards can be written)")
        return found
