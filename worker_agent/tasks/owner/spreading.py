"""Spread out the runs of recurring schedules that are due together.

Many users choose the same time. Starting a run costs its owner CPU time and a commit whatever the run's class, so a low
class alone does not keep 10,000 greetings from delaying everybody's chat.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Hashable

from coordinator.common.runtime.token_bucket import TokenBucket

BURST_S = 0.2
"""The burst size of a `Pacer`, in seconds of its rate: after an idle period, `BURST_S * per_s` runs start at once."""


class Pacer:
    """A rate limiter for `per_s` callers per second.

    Callers with the same `group` pass in FIFO order, and different groups are served round-robin.
    """

    def __init__(self, per_s: float) -> None:
        self._bucket = TokenBucket(per_s, burst=BURST_S * per_s)
        self._groups = defaultdict[Hashable, asyncio.Lock](asyncio.Lock)

    async def wait(self, group: Hashable) -> None:
        """Wait until the rate limit lets the caller proceed, after all earlier callers with the same `group`."""
        # Only the first caller of each group is given a time. So a long group delays another by one interval at most,
        # and the callers behind it cost nothing if they are cancelled.
        async with self._groups[group]:
            wait_s = self._bucket.take(asyncio.get_running_loop().time())
            if wait_s:
                await asyncio.sleep(wait_s)
