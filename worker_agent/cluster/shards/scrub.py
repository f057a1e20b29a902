"""Scrub all of a worker's shards in the background to find corruption in cold data.

Every read verifies checksums, so corrupt data is never served. But unread data could decay on one replica after
another. Each worker therefore reads its stores in batches (storage/scan.py), evenly spaced so that a round takes
`[state] scrub_interval_s`. integrity.py handles the findings.

A restart begins a new round. A shard added during a round is checked in the next one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from coordinator.common.model import Clock
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.storage.scan import SCRUB_ROWS

EMPTY_WAIT_S_MAX = 5.0
"""Polling interval while the worker has no shards."""

_log = logging.getLogger(__name__)


class Scrubbable(Protocol):
    """A shard that can be scrubbed."""

    async def rows(self) -> int:
        """Estimate the rows and log records to check; 0 without a store."""
        ...

    async def scrub(self, cursor: bytes) -> bytes:
        """Check one batch and return the next cursor, which is empty at the end or if the store is lost."""
        ...


class Scrub:
    """Reads all of a worker's stores once every `round_s` seconds to verify their checksums."""

    def __init__(
        self, shards: Callable[[], Sequence[Scrubbable]], round_s: float, stats: ScrubStats, clock: Clock
    ) -> None:
        """Create a scrubber. `round_s` must be positive."""
        self._shards = shards
        self._round_s = round_s
        self._stats = stats
        self._clock = clock

    async def run(self) -> None:
        """Scrub until cancelled."""
        while True:
            counted = [(shard, await shard.rows()) for shard in self._shards()]
            held = [(shard, rows) for shard, rows in counted if rows]
            if not held:
                await asyncio.sleep(min(self._round_s, EMPTY_WAIT_S_MAX))
                continue
            pause_s = self._round_s / sum(batch_count(rows) for _, rows in held)
            for shard, rows in held:
                await self._check(shard, rows, pause_s)
            self._stats.rounds += 1
            self._stats.round_ended_at = self._clock.monotonic()
            _log.debug("scrubbed %d shards", len(held))

    async def _check(self, shard: Scrubbable, rows: int, pause_s: float) -> None:
        """Scrub one shard in its time slot, speeding up if it has grown and waiting if it has shrunk."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + batch_count(rows) * pause_s
        cursor = b""
        while True:
            await asyncio.sleep(min(pause_s, max(0.0, end_s - loop.time())))
            cursor = await shard.scrub(cursor)
            if not cursor:
                break
        await asyncio.sleep(max(0.0, end_s - loop.time()))


def batch_count(rows: int) -> int:
    """Estimate the batches needed. The user, request and log tables each end with a partial batch."""
    return 3 + rows // SCRUB_ROWS
