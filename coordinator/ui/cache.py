"""Share API reads between all browser tabs, and keep the last result through an outage.

A query runs at most once per interval, and only while a page asks for it. Intervals are aligned to the clock, so its
rate does not depend on how many tabs ask, or when. Results are shared between users and must not be modified.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple

from cachetools import LRUCache

from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, TimedOut
from coordinator.common.runtime.background import BackgroundTasks

REFRESH_S = 2.0
SLOW_REFRESH_S = 10.0
"""The refresh interval, in seconds, for metric history and other large results."""
WAIT_S = 4.0
"""Seconds for which a page waits for a query. A query that takes longer counts as failing until it returns."""
QUERIES_MAX = 256


class CachedRead(NamedTuple):
    """The latest result of a query. With an `error`, the value is stale or None."""

    value: Any = None
    at_ms: int = 0
    error: CoordinatorError | None = None


@dataclass(slots=True)
class _Query:
    reading: CachedRead = CachedRead()  # noqa: RUF009  # Immutable.
    started_s: float = -math.inf
    read_s: float = -math.inf
    """The monotonic time at which the API call whose result is in `reading` started."""
    task: asyncio.Task[None] | None = None


def is_outage(error: CoordinatorError) -> bool:
    """Return whether the cluster failed to answer, as opposed to refusing the request."""
    return error.grpc_status not in ("INVALID_ARGUMENT", "NOT_FOUND")


class ReadCache:
    """The latest result of each recent query."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._queries: LRUCache[Hashable, _Query] = LRUCache(QUERIES_MAX)
        self._tasks = BackgroundTasks()

    async def read(
        self, key: Hashable, fetch: Callable[[], Awaitable[Any]], interval_s: float = REFRESH_S
    ) -> CachedRead:
        """Return the result of `fetch` that is cached under `key`, and refresh it in the background once per interval.

        If there is no recent result, wait up to `WAIT_S` for one.
        """
        query, now_s = self._queries.setdefault(key, _Query()), self._clock.monotonic()
        if query.reading.error:
            interval_s = REFRESH_S
        if query.task is None and query.started_s < now_s - now_s % interval_s:
            query.started_s, query.task = now_s, self._tasks.spawn(self._refresh(query, fetch))
        if (task := query.task) and now_s - query.read_s > interval_s + WAIT_S:
            if not (await asyncio.wait([task], timeout=max(0, query.started_s + WAIT_S - now_s)))[0]:
                return query.reading._replace(error=query.reading.error or TimedOut(f"no response in {WAIT_S:g} s"))
            task.result()  # Raises anything other than an API error.
        return query.reading

    def expire(self) -> None:
        """Make later reads wait for new results, so that a page shows the effect of an action."""
        for key, query in list(self._queries.items()):
            self._queries[key] = _Query(query.reading)

    async def close(self) -> None:
        """Cancel the running queries."""
        await self._tasks.close()

    async def _refresh(self, query: _Query, fetch: Callable[[], Awaitable[Any]]) -> None:
        try:
            query.reading = CachedRead(await fetch(), self._clock.wall_ms())
        except CoordinatorError as error:
            query.reading = query.reading._replace(error=error) if is_outage(error) else CachedRead(error=error)
        finally:
            query.task = None
        query.read_s = query.started_s
