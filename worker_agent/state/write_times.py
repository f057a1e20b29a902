"""How long writes of users' state take here: what users feel of all else that the worker does."""

from __future__ import annotations

PERIOD_S = 1.0


class WriteTimes:
    """The mean of the last one to two seconds, by the clock of whoever calls; of one that hangs, its time so far."""

    def __init__(self) -> None:
        self._begun: dict[int, float] = {}
        """When those that have not ended began, the oldest first."""
        self._last = 0
        self._begin_s = 0.0
        self._sum_s = self._sum_before_s = 0.0
        self._count = self._count_before = 0

    def begin(self, now_s: float) -> int:
        """A write begins; its number."""
        self._last += 1
        self._begun[self._last] = now_s
        return self._last

    def end(self, now_s: float, number: int) -> None:
        """It has ended."""
        self._turn(now_s)
        self._sum_s += now_s - self._begun.pop(number)
        self._count += 1

    def mean_ms(self, now_s: float) -> float:
        """In milliseconds; 0 without writes."""
        self._turn(now_s)
        count = self._count + self._count_before
        mean_s = (self._sum_s + self._sum_before_s) / count if count else 0.0
        oldest_s = next(iter(self._begun.values()), now_s)
        return 1_000 * max(mean_s, now_s - oldest_s)

    def _turn(self, now_s: float) -> None:
        """Begins a new period when the present one is over."""
        if now_s < self._begin_s + PERIOD_S:
            return
        is_next = now_s < self._begin_s + 2 * PERIOD_S
        self._sum_before_s, self._count_before = (self._sum_s, self._count) if is_next else (0.0, 0)
        self._begin_s, self._sum_s, self._count = now_s, 0.0, 0
