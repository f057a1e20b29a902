"""Tell the leader about requests that the cluster did not serve, so that their time counts as downtime. No I/O."""

from __future__ import annotations

import math


class Unserved:
    """Tracks the earliest unserved request since the last report. Times are on the event loop's clock."""

    def __init__(self) -> None:
        self._since_s = math.inf

    def note(self, started_s: float) -> None:
        """Record a request that has just failed, or was answered too late."""
        self._since_s = min(self._since_s, started_s)

    def take_ms(self, now_s: float) -> int:
        """Return how long ago the earliest request noted since the last call began, or 0 if there was none."""
        since_s, self._since_s = self._since_s, math.inf
        return 0 if since_s == math.inf else 1 + round(1000 * (now_s - since_s))
