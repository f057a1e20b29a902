"""Capped exponential backoff. These helpers only compute delays; callers do the waiting."""

import random


def backoff_s(failures: int, initial_s: float, delay_s_max: float) -> float:
    """Return the delay after consecutive failures: `initial_s` after the first, doubling up to `delay_s_max`."""
    # Limit the exponent so that a long outage cannot overflow the float.
    return min(initial_s * 2.0 ** min(max(failures - 1, 0), 64), delay_s_max)


class Backoff:
    """The delays of one retry loop.

    With `rng`, each delay is shortened by a random fraction of up to `jitter`, so that callers do not retry in
    lockstep. `delay_s_max` may be changed between calls.
    """

    def __init__(
        self, initial_s: float, delay_s_max: float, rng: random.Random | None = None, jitter: float = 1.0
    ) -> None:
        self.delay_s_max = delay_s_max
        self._initial_s = self._delay_s = initial_s
        self._rng = rng
        self._jitter = jitter

    def next_s(self) -> float:
        """Return the next delay and double the one after it."""
        delay_s, self._delay_s = self._delay_s, min(self._delay_s * 2, self.delay_s_max)
        return delay_s * self._rng.uniform(1 - self._jitter, 1) if self._rng else delay_s

    def reset(self) -> None:
        """Return to the initial delay after a success."""
        self._delay_s = self._initial_s
