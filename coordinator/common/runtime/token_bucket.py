"""The rate limiter. Pure: the caller reads a monotonic clock, and does the waiting.

A taker waits only for the debt that earlier takers have left. So an amount that exceeds the burst size can pass too,
and delays what follows. Of takers of one token each, `burst + 1` pass at once.
"""

from __future__ import annotations

import math

RESOLUTION_S = 1e-7
"""A shorter wait is a rounding error. Adding it to the time may change nothing, so a caller would poll for ever."""


class TokenBucket:
    """Earns `per_s` tokens a second, and saves up to `burst` of them. It starts full, and by default has no limit."""

    __slots__ = ("_burst", "_per_s", "_refilled_at_s", "_tokens", "taken")

    def __init__(self, per_s: float = math.inf, burst: float = math.inf) -> None:
        self._per_s = per_s
        self._burst = burst
        self._tokens = burst
        """Negative while there is a debt. Invariant: tokens <= burst."""
        self._refilled_at_s = -math.inf
        """The latest time seen. An earlier one is ignored, so that no interval earns tokens twice."""
        self.taken = 0.0
        """The sum of all amounts so far."""

    def take(self, now_s: float, amount: float = 1) -> float:
        """Take tokens, on credit if necessary, and return how long to wait before using them."""
        if now_s > self._refilled_at_s:
            self._tokens = min(self._burst, self._tokens + (now_s - self._refilled_at_s) * self._per_s)
            self._refilled_at_s = now_s
        wait_s = self._time_to_earn_s(-self._tokens) if self._tokens < 0 else 0.0
        self._tokens -= amount
        self.taken += amount
        return wait_s

    def delay_s(self, now_s: float, position: float | None = None) -> float:
        """Return how long a taker would wait, or how long an earlier one must still wait at the current rate.

        Args:
            position: The value of `taken` up to which the debt counts, so that later takers do not delay this one.
        """
        wait_s = self.take(now_s, 0)
        if position is None:
            return wait_s
        return self._time_to_earn_s(position - self.taken - self._tokens)

    def refund(self, amount: float) -> None:
        """Return tokens that were not used. A negative amount charges for an overrun."""
        self._tokens = min(self._burst, self._tokens + amount)

    def set_rate(self, now_s: float, per_s: float, *, burst: float) -> None:
        """Change the limits from now on. A debt stays, and what the old limits allowed does not become one."""
        self.take(now_s, 0)
        self._per_s = per_s
        self._burst = burst
        self._tokens = min(burst, self._tokens)

    def _time_to_earn_s(self, tokens: float) -> float:
        if tokens <= RESOLUTION_S * self._per_s:
            return 0.0
        return tokens / self._per_s if self._per_s else math.inf
