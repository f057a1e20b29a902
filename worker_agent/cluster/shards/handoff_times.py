"""Measure how long shards are unavailable when this worker hands them off.

The interval runs from when the old primary stops to its first message from the new one, so it needs only one clock. If
the masters had to choose the successor, the interval may end slightly before that successor serves.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

BOUNDS_S = (0.005, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
STOPPED = ("handing_off", "handed_off")
"""States of a primary that has stopped and has not heard from a successor."""
STARTING = ("waiting", "recovering")
"""States of a replica that is primary again but is not serving yet."""
GONE = ("opening", "lost")


class HandoffTimes:
    """A histogram of handoff durations over all shards of a worker."""

    def __init__(self) -> None:
        self.sum_s = 0.0
        self._stopped_at_s: dict[int, float] = {}
        self._counts = [0] * (len(BOUNDS_S) + 1)

    def note(self, now_s: float, shard_id: int, state: str) -> None:
        """Record a change of `LocalShard.state`."""
        if state in STOPPED:
            self._stopped_at_s.setdefault(shard_id, now_s)
        elif state in STARTING:
            pass
        elif (stopped_at_s := self._stopped_at_s.pop(shard_id, None)) is not None and state not in GONE:
            self.sum_s += now_s - stopped_at_s
            self._counts[bisect_left(BOUNDS_S, now_s - stopped_at_s)] += 1

    @property
    def buckets(self) -> list[tuple[str, float]]:
        """Cumulative counts by upper bound in seconds, in Prometheus format."""
        names = [*map(str, BOUNDS_S), "+Inf"]
        return list(zip(names, accumulate(self._counts), strict=True))
