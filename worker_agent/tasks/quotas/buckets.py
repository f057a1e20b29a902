"""One user's rate limits. No I/O.

Use is known only afterwards, so nothing is refused. The work that has put a bucket into debt must wait.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping

from coordinator.common.runtime.token_bucket import TokenBucket

BURST_S = 10.0
"""A user who has been idle can use this many seconds of each rate at once."""


class Buckets:
    """One user's token bucket for each resource in `MEASURED`."""

    def __init__(self) -> None:
        self.by_resource = defaultdict[str, TokenBucket](TokenBucket)
        self._rates_per_s: dict[str, float] = {}

    def add(self, amounts: Mapping[str, float], now_s: float) -> None:
        """Take used amounts, by resource. Resources without a rate limit are ignored."""
        for resource in amounts.keys() & self._rates_per_s.keys():
            self.by_resource[resource].take(now_s, amounts[resource])

    def set_rates(self, rates_per_s: dict[str, float], now_s: float) -> None:
        """Set the rates per second, by resource. A resource that is omitted is unlimited."""
        if rates_per_s == self._rates_per_s:
            return
        for resource in rates_per_s.keys() | self._rates_per_s.keys():
            per_s = rates_per_s.get(resource, math.inf)
            self.by_resource[resource].set_rate(now_s, per_s, burst=BURST_S * per_s)
        self._rates_per_s = rates_per_s
