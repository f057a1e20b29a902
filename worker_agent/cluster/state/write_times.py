"""Measure write latency, which shows how much background work affects users."""

from __future__ import annotations

PERIOD_S = 1.0


class WriteTimes:
    """Mean write latency over the last one to two seconds. The caller supplies the time."""

    def __init__(self) -> None:
        self._started_at_s: dict[int, float] = {}
        """Start times of pending writes, oldest first."""
        self._last_number = 0
        self._period_start_s = 0.0
        self._sum_s = self._sum_before_s = 0.0
        self._count = self._count_before = 0

    def begin(self, now_s: float) -> int:
        """Record the start of a write and return a number to pass to `end`."""
        self._last_number += 1
        self._started_at_s[self._last_number] = now_s
        return self._last_number

    def end(self, now_s: float, number: int) -> None:
        """Record the completion of a write."""
        self._rotate(now_s)
        self._sum_s += now_s - self._started_at_s.pop(number)
        self._count += 1

    def mean_ms(self, now_s: float) -> float:
        """Return the mean latency, or the age of the oldest pending write if that is greater; 0 when idle."""
        self._rotate(now_s)
        count = self._count + self._count_before
        mean_s = (self._sum_s + self._sum_before_s) / count if count else 0.0
        oldest_s = next(iter(self._started_at_s.values()), now_s)
        return 1_000 * max(mean_s, now_s - oldest_s)

    def _rotate(self, now_s: float) -> None:
        """Start a new period if the current one is over."""
        if now_s < self._period_start_s + PERIOD_S:
            return
        is_next = now_s < self._period_start_s + 2 * PERIOD_S
        self._sum_before_s, self._count_before = (self._sum_s, self._count) if is_next else (0.0, 0)
        self._period_start_s, self._sum_s, self._count = now_s, 0.0, 0
