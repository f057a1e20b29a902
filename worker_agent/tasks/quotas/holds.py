"""Let a model call wait until the same user's other calls release what they hold.

It waits in place, because throttling its task would repeat the work of the step that it is a part of.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from coordinator.common.model.errors import QuotaExceeded, QuotaTooSmall

UNSETTLED_S_MAX = 600.0
UNREPORTED_WAIT_S = 2.0
"""Seconds that a call waits for quota before the attempt reports that it is held back.

A shorter wait is not worth a notice, which a chat shows and a phone call speaks at once.
"""
WAITING_ATTEMPTS_MAX = 8
"""The maximum number of one user's attempts on one instance that wait for other calls to release quota.

Each keeps its slot, so further attempts go back to their queue.
"""
STOPPED_CALLS_MAX = 16
"""The number of a user's stopped model calls, still being read to their end, at which an instance delays new ones."""


class HeldBack(QuotaExceeded):
    """A call is refused only because the same user's unsettled calls hold the quota.

    `usage` is the amount in use at the refusal. It changes when one of those calls is settled.
    """

    def __init__(self, message: str, retry_after_s: float, *, usage: float) -> None:
        super().__init__(message, retry_after_s)
        self.usage = usage


class SettlementTimeout:
    """Times out the wait for a reservation that is never settled, such as that of a parent which awaits this task."""

    def __init__(self) -> None:
        self._usage: float | None = None
        self._since_s = 0.0

    def check(self, refusal: HeldBack, now_s: float) -> None:
        """Raise QuotaTooSmall if `refusal.usage` has not changed for UNSETTLED_S_MAX: no call has been settled."""
        if refusal.usage != self._usage:
            self._usage = refusal.usage
            self._since_s = now_s
        elif now_s - self._since_s >= UNSETTLED_S_MAX:
            raise QuotaTooSmall(
                f"none of the user's other calls was settled in {UNSETTLED_S_MAX / 60:g} minutes, and {refusal}; "
                "settle each reservation before waiting for another call, lower max_tokens, or raise the budget"
            ) from None

    def reset(self) -> None:
        """Restart the timeout, because a call has got its reservation."""
        self._usage = None


class WaitingAttempts:
    """Counts, by user, the attempts on one instance that keep their slots while they wait for quota."""

    def __init__(self) -> None:
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def place(self, user: str) -> Iterator[bool]:
        """Count an attempt as waiting during the block. Yield False instead if its user has WAITING_ATTEMPTS_MAX."""
        if self._by_user[user] >= WAITING_ATTEMPTS_MAX:
            yield False
            return
        self._by_user[user] += 1
        try:
            yield True
        finally:
            self._by_user[user] -= 1
            if not self._by_user[user]:
                del self._by_user[user]
