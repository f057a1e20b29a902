"""Exceptions that a handler raises to control retries. Other exceptions are retried with exponential backoff."""

import math

from coordinator.common.model.errors import WaitCycle as WaitCycle


class PermanentError(Exception):
    """Fail the task without another attempt."""


class RetryAfter(Exception):
    """Fail this attempt, and wait `delay_s` before the next one instead of the usual backoff."""

    def __init__(self, delay_s: float, reason: str = "") -> None:
        if not 0 < delay_s < math.inf:
            raise ValueError(f"delay_s must be a positive number, got {delay_s!r}")
        super().__init__(reason or f"retry in {delay_s:g} s")
        self.delay_s = delay_s


class Throttled(RetryAfter):
    """Put the task back to wait for `delay_s`, without holding a slot or using up an attempt.

    The user's other tasks with the same name and class wait too. With `pool=True`, meant for a provider's rate limit,
    the whole pool pauses and then resumes gradually.
    """

    def __init__(self, delay_s: float, reason: str = "", *, pool: bool = False) -> None:
        super().__init__(delay_s, reason)
        self.pool = pool
