"""One user's leaky buckets. No I/O.

Use is known only afterwards, so nothing is refused. It is added to a backlog, which drains at the user's rate. While
the backlog exceeds the burst size, the work that added to it must wait.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping

BURST_S = 10.0
"""A user who has been idle can use this many seconds of each rate at once."""


class Buckets:
    """One user's leaky buckets: for each resource in `MEASURED`, the use that has not drained yet."""

    def __init__(self) -> None:
        self.added: dict[str, float] = defaultdict(float)
        """The cumulative use, by resource.

        A waiter passes the value from the start of its wait to `delay_s` as `place`, so later use does not delay it.
        """
        self._drained: dict[str, float] = defaultdict(float)
        self._rates_per_s: dict[str, float] = {}
        self._time_s = 0.0

    def add(self, amounts: Mapping[str, float], now_s: float) -> None:
        """Add used amounts, by resource, to the backlogs. Resources without a rate limit are ignored."""
        self._drain(now_s)
        for resource in amounts.keys() & self._rates_per_s.keys():
            self.added[resource] += amounts[resource]

    def delay_s(self, resource: str, now_s: float, place: float = math.inf) -> float:
        """Return the seconds until a resource's backlog has drained to the burst size.

        `place` is an earlier value of `added[resource]`. Use that was added after it is ignored.
        """
        self._drain(now_s)
        backlog = min(place, self.added[resource]) - self._drained[resource]
        rate = self._rates_per_s.get(resource)
        if rate is None or backlog <= BURST_S * rate:
            return 0
        return backlog / rate - BURST_S if rate else math.inf

    def set_rates(self, rates_per_s: dict[str, float], now_s: float) -> None:
        """Set the drain rates per second, by resource. A resource that is omitted is unlimited."""
        self._drain(now_s)
        self._rates_per_s = rates_per_s

    def _drain(self, now_s: float) -> None:
        elapsed_s = now_s - self._time_s
        if elapsed_s > 0:
            self._time_s = now_s
            for resource, total in list(self.added.items()):
                drained = self._drained[resource] + elapsed_s * self._rates_per_s.get(resource, math.inf)
                self._drained[resource] = min(total, drained)
