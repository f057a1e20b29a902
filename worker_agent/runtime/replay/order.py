"""Return calls to the handler one at a time, so that a replay can repeat what concurrent branches have observed.

1. A call returns after all that were recorded before it, and `ITERATIONS` event-loop iterations after the last of them.
2. In a replay, it also waits until the handler has matched every call that had begun by then. Otherwise the winner of a
   race could cancel a branch before that branch has reached its call.
3. A call without an entry waits until all entries have been returned.

The timer (`patience_s`) never changes a result. It only detects that the handler is blocked on an unmatched entry.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from worker_agent.runtime.replay.branches import Branches
from worker_agent.runtime.replay.journal import CallRecord

ITERATIONS = 16
"""Enough for a result to pass through a few levels of `gather`, `wait` or queues."""


async def settle() -> None:
    """Let the handler's branches react to what has just happened."""
    for _ in range(ITERATIONS):
        await asyncio.sleep(0)


class Order:
    """The ordered calls of one attempt that have not returned yet."""

    def __init__(
        self, branches: Branches, on_commit: Callable[[CallRecord], None], on_stuck: Callable[[CallRecord, str], None]
    ) -> None:
        """`on_commit` gets each replayed commit point. `on_stuck` gets an unmatched entry, and what ran instead."""
        self.returned = 0
        """The number of the last call that has returned."""
        self.open_calls = 0
        self.patience_s = 0.0
        self.linger: Callable[[], Awaitable[None]] | None = None
        """Awaited once `patience_s` has passed, to wait longer before the replay counts as stuck."""
        self._branches = branches
        self._on_commit = on_commit
        self._on_stuck = on_stuck
        self._loop = asyncio.get_running_loop()
        self._queue: OrderedDict[CallRecord, asyncio.Future[None] | bool] = OrderedDict()
        """The calls in the order of their return. The value is a future while the caller waits to return. Otherwise
        it is True if no caller is needed, and False if the caller has not arrived yet."""
        self._unmatched: OrderedDict[CallRecord, None] = OrderedDict()
        """The entries that the handler has not matched, in the order in which their calls began."""
        self._last_loaded = 0
        self._new_calls: dict[asyncio.Future[None], str] = {}
        self._waiting = 0
        self._iterations_left = 0
        self._timer: asyncio.TimerHandle | asyncio.Future[None] | None = None

    def load(self, records: Iterable[CallRecord], last_number: int) -> None:
        """Queue the entries of earlier attempts. The commit point of a wait needs no match, as it follows its start."""
        self._queue.update((each, each.kind == "commit" and not each.name) for each in records if each.is_ordered)
        unmatched = (each for each, may_pass in self._queue.items() if not may_pass)
        self._unmatched.update(dict.fromkeys(sorted(unmatched, key=lambda each: each.began)))
        self._last_loaded = last_number
        self._advance()

    @property
    def is_replaying(self) -> bool:
        """Whether any entry of an earlier attempt has not been returned."""
        return bool(self._queue) and next(iter(self._queue)).number <= self._last_loaded

    @property
    def is_idle(self) -> bool:
        """Whether the handler has reacted to every call that has ended."""
        return not self._queue and not self._iterations_left

    def add(self, record: CallRecord) -> None:
        """Queue a call that has just ended. If it is ordered, call `wait_in_order` next."""
        if record.is_ordered:
            self._queue[record] = False
        elif not self.is_replaying:
            self.returned = record.number

    def release(self, records: Iterable[CallRecord]) -> None:
        """Remove unmatched entries from the order, so that the replay no longer waits for them."""
        for record in records:
            record.is_ordered = False
            self._queue.pop(record, None)
            self._unmatched.pop(record, None)
        self._advance()

    async def wait_in_order(self, record: CallRecord, prepare: Awaitable[object] | None = None) -> None:
        """Match a call, await what it needs before it can return, and then wait for the calls before it."""
        self._unmatched.pop(record, None)
        try:
            if prepare:
                await prepare
            if record not in self._queue:
                return
            if len(self._queue) == 1 and not self._iterations_left and record.number > self._last_loaded:
                self._pass(record)
                return
            future = self._queue[record] = self._loop.create_future()
            self._waiting += 1
            # The original call took at least this long, so let the other branches run first.
            if record.number <= self._last_loaded:
                self._settle()
            try:
                self._advance()
                await self._branches.block(future)
            finally:
                self._waiting -= 1
        finally:
            if record in self._queue:  # Its caller was cancelled.
                self._queue[record] = True
                self._advance()

    async def catch_up(self, action: str) -> None:
        """Wait until the replay is over. `action` says what the handler does, as in "calls step 'send'"."""
        if self.is_replaying or self._new_calls:
            self._new_calls[future := self._loop.create_future()] = action
            try:
                self._advance()
                await self._branches.block(future)
            finally:
                del self._new_calls[future]

    def allow(self, duration_s: float) -> None:
        """Extend `patience_s`, the time for which a replay may be blocked before it counts as stuck."""
        self.patience_s += duration_s
        self.close()

    def _advance(self) -> None:
        if self._iterations_left:
            return
        if self._queue:
            head, state = next(iter(self._queue.items()))
            if self._unmatched and (missing := next(iter(self._unmatched))).began < head.number:
                if not self._timer and (self._waiting or self._new_calls):
                    self._timer = self._loop.call_later(self.patience_s, self._expire, missing)
                return
            if state is not False:
                self._pass(head)
                if state is not True and not state.done():
                    state.set_result(None)
                return
        if not self.is_replaying:
            self.returned = max(self.returned, self._last_loaded)
            for future in self._new_calls:
                if not future.done():
                    future.set_result(None)

    def _pass(self, record: CallRecord) -> None:
        del self._queue[record]
        self.returned = max(self.returned, record.number)
        self.close()
        if (is_replayed := record.number <= self._last_loaded) and record.kind == "commit":
            self._on_commit(record)
        # A single new call cannot overtake another, so it needs no delay.
        if is_replayed or self._queue or self.open_calls > 1:
            self._settle()

    def _settle(self) -> None:
        if not self._iterations_left:
            self._loop.call_soon(self._count_iteration)
        self._iterations_left = ITERATIONS

    def _count_iteration(self) -> None:
        self._iterations_left -= 1
        if self._iterations_left:
            self._loop.call_soon(self._count_iteration)
        else:
            self._advance()

    def _expire(self, missing: CallRecord, has_lingered: bool = False) -> None:
        self._timer = None
        if missing not in self._unmatched or not (self._waiting or self._new_calls):
            self._advance()
        elif has_lingered or not self.linger:
            self._on_stuck(missing, self.difference())
        else:
            self._timer = asyncio.ensure_future(self.linger())
            self._timer.add_done_callback(partial(self._end_lingering, missing))

    def _end_lingering(self, missing: CallRecord, lingering: asyncio.Future[None]) -> None:
        if not lingering.cancelled() and not lingering.exception() and lingering is self._timer:
            self._expire(missing, has_lingered=True)

    def difference(self) -> str:
        """Say what the handler does instead of matching the next entry."""
        return next(iter(self._new_calls.values()), "goes on to a later call")

    def first_missing(self) -> CallRecord | None:
        """Return the entry that blocked calls are waiting for, if any."""
        return next(iter(self._unmatched), None) if self._waiting or self._new_calls else None

    def close(self) -> None:
        """Stop the timer."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
