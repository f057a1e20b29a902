"""Measure how often something has happened recently."""

from __future__ import annotations

from collections import Counter

WINDOW_S = 10


class RecentRate:
    """Counts events over the last `WINDOW_S` seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._by_second: Counter[int] = Counter()

    def add(self, now_s: float, count: int = 1) -> None:
        """Record events."""
        self._by_second[int(now_s)] += count
        if len(self._by_second) > WINDOW_S:
            del self._by_second[min(self._by_second)]

    def per_s(self, now_s: float) -> float:
        """Return the mean rate, which is 0 once the window has passed without an event."""
        return sum(count for second, count in self._by_second.items() if second > now_s - WINDOW_S) / WINDOW_S
