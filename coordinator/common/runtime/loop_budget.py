"""Limit the bulk work in one iteration of an event loop.

A loop runs every ready task before it looks at its timers and sockets. A thousand tasks of half a millisecond that
become ready together therefore delay a heartbeat by half a second, although none of them is slow.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections.abc import AsyncIterator, Callable, Sequence

BUDGET_S = 0.01
WAKES_MAX = 64
"""Tasks resumed per iteration. Their next I/O completes later, and its cost is not part of the budget."""
SLICE_ITEMS = 256


def call_in_slices[T](function: Callable[[T], object], items: Sequence[T], start: int = 0) -> None:
    """Call a function for the first `SLICE_ITEMS` items now, and for as many in each following iteration.

    Use it to end many futures, whose tasks would otherwise all resume in one iteration.
    """
    end = start + SLICE_ITEMS
    for item in items[start:end]:
        function(item)
    if end < len(items):
        asyncio.get_running_loop().call_soon(call_in_slices, function, items, end)


class LoopBudget:
    """Lets tasks continue, in order, until they have used `BUDGET_S` of the current iteration.

    With `pause_s`, a round that leaves tasks waiting is followed by that pause. This bounds their share of the time.

    Invariant: while a round is open or a task is waiting, a callback is scheduled that ends or starts a round.
    """

    def __init__(self, pause_s: float = 0) -> None:
        self._pause_s = pause_s
        self._ends_at_s: float | None = None
        """None when idle, and 0 between two rounds."""
        self._tickets = itertools.count()
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []

    async def wait(self) -> None:
        """Wait for an iteration that has time left. Does not yield if this one has, and no other task waits."""
        ticket = next(self._tickets)
        may_continue = not self._waiters and self.has_time()
        while not may_continue:
            waiter = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiters, (ticket, waiter))
            await waiter
            may_continue = self.has_time()

    async def slices[T](self, items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
        """Yield consecutive slices of `items`, and wait for time between them."""
        for start in range(0, len(items), SLICE_ITEMS):
            if start:
                await self.wait()
            yield items[start : start + SLICE_ITEMS]

    def has_time(self) -> bool:
        """Return whether the current iteration has time left."""
        if self._ends_at_s is None:
            self._start_round()
            return True
        return time.monotonic() < self._ends_at_s

    def _start_round(self) -> None:
        self._ends_at_s = time.monotonic() + BUDGET_S
        asyncio.get_running_loop().call_soon(self._end_round)

    def _end_round(self) -> None:
        assert self._ends_at_s is not None
        if self._pause_s and self._waiters and time.monotonic() >= self._ends_at_s:
            asyncio.get_running_loop().call_later(self._pause_s, self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        self._ends_at_s = 0.0 if self._waiters else None
        if self._waiters:
            # The next round starts directly before the waiters resume, so other work cannot use up their time.
            asyncio.get_running_loop().call_soon(self._start_round)
        for _ in range(min(WAKES_MAX, len(self._waiters))):
            _, waiter = heapq.heappop(self._waiters)
            if not waiter.done():
                waiter.set_result(None)
