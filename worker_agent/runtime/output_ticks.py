"""Batch the streamed output of a handler process, and send it on each *tick* of one shared timer.

An update costs about as much as ten tokens on its way to the reader, whatever it carries. Streams that send together
also share their wake-ups and frames.

The invariant: text waits for at most one tick, and at no later hop.

- A model's reply that the attempt is emitting waits in its socket (llm/metered_http/relay.py). That also saves the work
  of the meter and of the provider's library.
- Other output waits in the attempt's writer (replay/writer.py).

A step's first text never waits, and neither does anything of a P0 attempt.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from weakref import WeakKeyDictionary

TICK_S = 0.1
"""The initial interval between sends of batched output, after an idle period.

It is short, so that a short reply ends promptly.
"""
TICK_GROWTH_S = 0.025
STEADY_TICK_S = 0.25
"""The interval between sends of batched output that continuous streaming reaches, in steps of `TICK_GROWTH_S`.

The interval grows even if the process has time to spare, because an update also costs the task's owner and the gateway.
If it depended on the number of streams here, spreading them over more instances would add updates.
"""
TICKING_SHARE = 0.2
"""The fraction of the time that reading and sending batched output may take.

Beyond it the interval grows, up to `TICK_S_MAX`, as happens with many streams or on a slow or busy machine.
"""
TICK_S_MAX = 1.0
READ_ITERATIONS = 4
"""The number of event-loop iterations between waking the readers of sockets and sending the batched output.

It is enough for data that is already in a socket to reach its reader. Later data goes with the next batch.
"""
UNPACED_CLASS = "P0"


class Ticker:
    """The shared timer on whose *ticks* the streams of an event loop send their output. It runs only when needed.

    A tick has two phases: it wakes the readers of sockets, and when they have read, it calls the senders.
    """

    def __init__(self) -> None:
        self.interval_s = TICK_S
        self._ticked_s = -math.inf
        self._readers: list[asyncio.Future[None]] = []
        self._senders: list[Callable[[], None]] = []

    def send_at_tick(self, send: Callable[[], None]) -> None:
        """Call a function once, at the next tick, with the caller's context variables."""
        if not self._senders:
            self._set_timer()
        self._senders.append(partial(copy_context().run, send))

    async def wait_to_read(self) -> None:
        """Wait for the first phase of the tick that the caller has just asked for with `send_at_tick`."""
        tick = asyncio.get_running_loop().create_future()
        self._readers.append(tick)
        await tick

    def _set_timer(self) -> None:
        loop = asyncio.get_running_loop()
        delay_s = self._ticked_s + self.interval_s - loop.time()
        if delay_s <= 0:  # Nothing has waited for a whole tick.
            self.interval_s = TICK_S
            delay_s = TICK_S
        loop.call_later(delay_s, self._tick)

    def _adapt(self) -> None:
        """Choose the next interval, now that this tick's text has been read and sent."""
        took_s = asyncio.get_running_loop().time() - self._ticked_s
        shortest_s = min(self.interval_s + TICK_GROWTH_S, STEADY_TICK_S)
        self.interval_s = min(max(shortest_s, took_s / TICKING_SHARE), TICK_S_MAX)

    def _tick(self) -> None:
        self._ticked_s = asyncio.get_running_loop().time()
        _call_after(2 * READ_ITERATIONS, [self._adapt])
        for reader in self._readers:
            if not reader.cancelled():
                reader.set_result(None)
        _call_after(READ_ITERATIONS, self._senders)
        self._readers = []
        self._senders = []


def _call_after(iterations: int, functions: list[Callable[[], None]]) -> None:
    loop = asyncio.get_running_loop()
    if iterations > 1:
        loop.call_soon(_call_after, iterations - 1, functions)
        return
    for function in functions:
        loop.call_soon(function)  # Separately, so that an error in one stream stops no other.


class Pace:
    """The batching state that one attempt's journal writer and model calls share, so that text is delayed only once."""

    def __init__(self, ticker: Ticker) -> None:
        self.ticker = ticker
        self.emitted_texts = 0
        self._emitted_s = -math.inf
        self.reply_released_s = -math.inf
        """When a model call last passed on text that had waited for a tick, on the loop's clock."""

    def on_emit(self, now_s: float, *, is_text: bool) -> bool:
        """Note that a value is emitted, and return whether it may wait for the next tick."""
        tick_ago_s = now_s - self.ticker.interval_s
        has_waited = self.reply_released_s > tick_ago_s
        follows_silence = self._emitted_s <= tick_ago_s
        self._emitted_s = now_s
        if is_text:
            self.emitted_texts += 1
        return not has_waited and not follows_silence


_tickers: WeakKeyDictionary[asyncio.AbstractEventLoop, Ticker] = WeakKeyDictionary()


def start_pacing() -> None:
    """Enable the batching of streamed output for the attempts on the running event loop.

    AppTester does not call this, so that a test's output never depends on timing.
    """
    _tickers.setdefault(asyncio.get_running_loop(), Ticker())


def create_pace(loop: asyncio.AbstractEventLoop, task_class: str) -> Pace | None:
    """Return the output batching state for a new attempt, or None if batching is off or the task's class is P0."""
    ticker = _tickers.get(loop)
    if ticker is None or task_class == UNPACED_CLASS:
        return None
    return Pace(ticker)
