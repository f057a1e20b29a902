"""For how long nobody served the shards that this worker has handed to another one.

From the moment at which it stopped as their primary until the first word of the next one, so by one clock. Where the
masters had to decide who that is, the old one may hear of it a little before that one serves.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

BOUNDS_S = (0.005, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
STOPPED = ("ceding", "ceded")
"""States of a primary that serves no more, and has not heard of another one that does."""
NOT_YET = ("waiting", "recovering")
"""States of one that has the role again, and does not serve yet."""
GONE = ("opening", "lost")


class HandoffTimes:
    """Of all shards of one worker, as a histogram."""

    def __init__(self) -> None:
        self.sum_s = 0.0
        self._stopped_at_s: dict[int, float] = {}
        self._counts = [0] * (len(BOUNDS_S) + 1)

    def note(self, now_s: float, shard_id: int, state: str) -> None:
        """What this worker's replica of the shard does now (`Shard.state`)."""
        if state in STOPPED:
            self._stopped_at_s.setdefault(shard_id, now_s)
        elif state in NOT_YET:
            pass
        elif (stopped_at_s := self._stopped_at_s.pop(shard_id, None)) is not None and state not in GONE:
            self.sum_s += now_s - stopped_at_s
            self._counts[bisect_left(BOUNDS_S, now_s - stopped_at_s)] += 1

    @property
    def buckets(self) -> list[tuple[str, float]]:
        """How many took no longer than each bound; in seconds, as Prometheus writes them."""
        names = [*map(str, BOUNDS_S), "+Inf"]
        return list(zip(names, accumulate(self._counts), strict=True))
