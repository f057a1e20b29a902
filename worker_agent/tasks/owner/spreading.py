"""Spread out the runs of recurring schedules that are due together.

Many users choose the same time. Starting a run costs its owner CPU time and a commit whatever the run's class, so a low
class alone does not keep 10,000 greetings from delaying everybody's chat.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Hashable

BURST_S = 0.2
"""The burst size of a `Pacer`, in seconds of its rate: after an idle period, `BURST_S * per_s` runs start at once."""


class Pacer:
    """A rate limiter for `per_s` callers per second.

    Callers with the same `group` pass in FIFO order, and different groups are served round-robin.
    """

    def __init__(self, per_s: float) -> None:
        self._interval_s = 1 / per_s
        self._last_s = -math.inf
        """The event-loop time at which the most recently scheduled caller may proceed."""
        self._groups = defaultdict[Hashable, asyncio.Lock](asyncio.Lock)

    async def wait(self, group: Hashable) -> None:
        """Wait until the rate limit lets the caller proceed, after all earlier callers with the same `group`."""
        # Only the first caller of each group is given a time. So a long group delays another by one interval at most,
        # and the callers behind it cost nothing if they are cancelled.
        async with self._groups[group]:
            now_s = asyncio.get_running_loop().time()
            self._last_s = max(self._last_s + self._interval_s, now_s - BURST_S)
            if self._last_s > now_s:
                await asyncio.sleep(self._last_s - now_s)
