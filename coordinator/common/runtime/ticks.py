"""Timer coalescing for periodic work.

On a machine with many workers, waking a process costs more than most periodic checks do, because its CPU caches are
cold. Loops that wait with `next_tick` share their wake-ups whenever one interval is a multiple of another.
"""

from __future__ import annotations

import asyncio
from weakref import WeakKeyDictionary

EARLY_SHARE = 0.1
"""A timer can fire slightly early. A tick that is closer than this share of the interval is therefore skipped."""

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
