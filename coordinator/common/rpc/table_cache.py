"""The base class of the tables that workers and clients copy from the masters.

A subclass stores the table and implements `_update`, which fetches it. This class decides when to call that:

1. At most one fetch runs at a time, and fetches start at least `pause_s` apart, however many callers ask.
2. A fetch is due every `interval_s`, except while the leader's lease grants confirm the digest. See digests.py.
3. A failed fetch leaves the table as it was. Whether a stale table may be used is up to the subclass.

A cache is used in one of two ways. One that must stay current without callers, as for revocations, calls
`start_polling`, and `refresh_soon` after a miss. One that should cost nothing while unused calls `start_fetch` after a
miss or when it `is_due`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.digests import LeaderDigests
from coordinator.common.rpc.masters import LINEARIZABLE, STALE, Consistency, Masters
from coordinator.common.rpc.retry import may_retry

LEADER_TIMEOUT_S = 0.5
STALE_TIMEOUT_S = 2.0


_log = logging.getLogger(__name__)


class TableCache(ABC):
    """Schedules the fetches of the table that the leader announces as `name`. Bound to one event loop."""

    def __init__(self, name: str, digests: LeaderDigests, *, interval_s: float = 0, pause_s: float = 0) -> None:
        self._name = name
        self._digests = digests
        self._interval_s = interval_s
        self._pause_s = pause_s
        self._digest = b""
        """Digest of the cached table, set by the subclass. Polls are skipped while the leader announces the same one.

        An empty digest never matches.
        """
        self._problem: str | None = None
        """Why the last fetch failed, or None if it did not."""
        self._fetched_at_s = -math.inf
        """When the last fetch started, on the event loop's clock."""
        self._is_requested = False
        """Whether `refresh_soon` asked for the current fetch."""
        self._fetching: asyncio.Task[None] | None = None
        self._polling: asyncio.Task[None] | None = None
        self._fetch_wanted = asyncio.Event()
        self._next_fetch_done = asyncio.Event()
        self.updated = asyncio.Event()
        """Set and replaced after each successful fetch."""

    @abstractmethod
    async def _update(self) -> None:
        """Fetch and store the table and its digest. Raises CoordinatorError."""

    async def close(self) -> None:
        """Stop polling and cancel any fetch in progress."""
        if tasks := [task for task in (self._polling, self._fetching) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def is_due(self) -> bool:
        """Return whether the table is old enough to fetch again, and is not confirmed by the leader."""
        due_s = self._digests.next_poll_s(self._name, self._digest, self._fetched_at_s, self._interval_s)
        return asyncio.get_running_loop().time() >= due_s

    def start_fetch(self) -> asyncio.Task[None]:
        """Start a fetch unless one is in progress. The task is shared, so shield it if you await it."""
        if self._fetching is None or self._fetching.done():
            self._fetching = asyncio.create_task(self._fetch())
            self._fetching.add_done_callback(lambda task: task.cancelled() or task.exception())  # It may be unawaited.
        return self._fetching

    def start_polling(self) -> None:
        """Fetch now, and whenever a fetch is due, until closed. Idempotent."""
        if self._polling is None:
            self._polling = asyncio.create_task(self._poll())

    def refresh_soon(self) -> asyncio.Event:
        """Poll early. Return an event that is set when a fetch that starts after this call has succeeded or failed.

        The fetch in progress does not count, because it may miss a change that the caller has already seen.
        """
        self._fetch_wanted.set()
        return self._next_fetch_done

    async def _poll(self) -> None:
        while True:
            done, self._next_fetch_done = self._next_fetch_done, asyncio.Event()
            self._is_requested = self._fetch_wanted.is_set()
            self._fetch_wanted.clear()
            try:
                await self.start_fetch()
            except CoordinatorError:
                pass
            except Exception:  # Keep polling, or revocations would stop arriving.
                _log.exception("cannot update the cached table %s", self._name)
            done.set()
            await asyncio.sleep(self._pause_s)
            await self._digests.wait_for_poll(self._name, self._digest, self._interval_s, self._fetch_wanted)

    async def _fetch(self) -> None:
        loop = asyncio.get_running_loop()
        if (pause_s := self._fetched_at_s + self._pause_s - loop.time()) > 0:
            await asyncio.sleep(pause_s)
        self._fetched_at_s = loop.time()
        try:
            await self._update()
        except Exception as error:
            self._problem = str(error)
            raise
        self._problem = None
        self.updated.set()
        self.updated = asyncio.Event()


async def read_or_stale[Response](
    masters: Masters, read: Callable[[Consistency, float], Awaitable[Response]], *, is_first: bool
) -> tuple[Response, bool]:
    """Call `read(consistency, timeout_s)` for a linearizable read, and for a stale one if no leader responds quickly.

    A cache's first stale read gets the client's whole timeout, because the callers fail with it.

    Returns:
        The response, and whether it is stale.

    Raises:
        CoordinatorError: Any error of `Masters.call`.
    """
    try:
        return await read(LINEARIZABLE, LEADER_TIMEOUT_S), False
    except CoordinatorError as error:
        if not may_retry(error):
            raise
    timeout_s = max(STALE_TIMEOUT_S, masters.timeout_s) if is_first else STALE_TIMEOUT_S
    return await read(STALE, timeout_s), True
