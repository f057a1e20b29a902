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
"""After a quiet period, this much of the rate is available at once. A few runs therefore never wait."""


class Pacer:
    """Lets callers through at a rate. Those of one lane go in order, and the lanes take turns."""

    def __init__(self, per_s: float) -> None:
        self._interval_s = 1 / per_s
        self._last_s = -math.inf
        """The latest time that a caller has been given."""
        self._lanes = defaultdict[Hashable, asyncio.Lock](asyncio.Lock)

    async def wait(self, lane: Hashable) -> None:
        """Return when it is the caller's turn."""
        # Only the first caller of each lane is given a time. So a long lane delays another by one interval at most,
        # and the callers behind it cost nothing if they are cancelled.
        async with self._lanes[lane]:
            now_s = asyncio.get_running_loop().time()
            self._last_s = max(self._last_s + self._interval_s, now_s - BURST_S)
            if self._last_s > now_s:
                await asyncio.sleep(self._last_s - now_s)
