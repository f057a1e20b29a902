"""Timer coalescing for periodic work.

On a machine with many workers, waking a process costs more than most periodic checks do, because its CPU caches are
cold. Loops that wait with `next_tick` share their wake-ups whenever one interval is a multiple of another.
"""

from __future__ import annotations

import asyncio
import math
from weakref import WeakKeyDictionary

EARLY_SHARE = 0.1
"""A timer can fire slightly early. A tick that is closer than this share of the interval is therefore skipped."""
SLACK_S = 0.002
"""uvloop counts whole milliseconds. A timer for a deadline on another clock needs this much more to fire only once."""
IDLE_AFTER_S = 5.0
IDLE_INTERVAL_S = 10.0
"""The default interval of metrics."""
COALESCE_S = 0.02
"""A message that nothing waits for is delayed up to this long, so that it can share a frame."""

_origins_s: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = WeakKeyDictionary()
"""Each event loop counts from its first use, so that the processes of one machine do not all wake together."""


def until_tick_s(interval_s: float) -> float:
    """Return the time until the running loop's next multiple of `interval_s`: 0.1 to 1.1 times the interval."""
    loop = asyncio.get_running_loop()
    now_s = loop.time()
    delay_s = interval_s - (now_s - _origins_s.setdefault(loop, now_s)) % interval_s
    return delay_s if delay_s >= EARLY_SHARE * interval_s else delay_s + interval_s


async def next_tick(interval_s: float) -> None:
    """Sleep for `until_tick_s(interval_s)`."""
    await asyncio.sleep(until_tick_s(interval_s))


class DelayedEvent(asyncio.Event):
    """An event that can be set with a short delay, so that a stream's writer sends several messages in one frame."""

    _timer: asyncio.TimerHandle | None = None

    def set_soon(self) -> None:
        """Set the event at the next tick of `COALESCE_S`."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(until_tick_s(COALESCE_S), self._on_tick)

    def _on_tick(self) -> None:
        self._timer = None
        self.set()


class Activity:
    """Schedules a periodic check: at its normal interval while there is work, and rarely while the process is idle."""

    def __init__(self) -> None:
        self._idle_at_s = -math.inf
        self._noted = asyncio.Event()

    def note(self) -> None:
        """Count the next `IDLE_AFTER_S` as busy."""
        self._idle_at_s = asyncio.get_running_loop().time() + IDLE_AFTER_S
        self._noted.set()

    async def next_tick(self, interval_s: float) -> None:
        """Sleep until the next tick of `interval_s`, or of `IDLE_INTERVAL_S` for as long as there is no work."""
        if asyncio.get_running_loop().time() >= self._idle_at_s:
            self._noted.clear()
            try:
                async with asyncio.timeout(until_tick_s(IDLE_INTERVAL_S)):
                    await self._noted.wait()
            except TimeoutError:
                return
        await next_tick(interval_s)
