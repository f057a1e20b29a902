"""Exceptions that a handler raises to control retries. Other exceptions are retried with exponential backoff."""

import math


class PermanentError(Exception):
    """Fail the task without another attempt."""


class RetryAfter(Exception):
    """Fail this attempt, and wait `delay_s` before the next one instead of the usual backoff."""

    def __init__(self, delay_s: float, reason: str = "") -> None:
        if not 0 < delay_s < math.inf:
            raise ValueError(f"delay_s must be a positive number, got {delay_s!r}")
        super().__init__(reason or f"retry in {delay_s:g} s")
        self.delay_s = delay_s
