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
"""A shorter wait is not worth a notice, which a chat shows and a phone call speaks at once."""
WAITING_ATTEMPTS_MAX = 8
"""Of one user on one instance. Each keeps its slot, so further ones go back to their queue."""
STOPPED_CALLS_MAX = 16
"""While an instance reads this many stopped calls of one user, it starts no further call of theirs."""


class HeldBack(QuotaExceeded):
    """Only the user's own open calls are in the way. `usage` changes when one of them is settled."""

    def __init__(self, message: str, retry_after_s: float, *, usage: float) -> None:
        super().__init__(message, retry_after_s)
        self.usage = usage


class SettlementTimeout:
    """Ends the wait for a hold that is never released, such as that of a parent which awaits this task."""

    def __init__(self) -> None:
        self._usage: float | None = None
        self._since_s = 0.0

    def check(self, refusal: HeldBack, now_s: float) -> None:
        """Raise QuotaTooSmall if the refusals have shown no settlement for too long."""
        if refusal.usage != self._usage:
            self._usage = refusal.usage
            self._since_s = now_s
        elif now_s - self._since_s >= UNSETTLED_S_MAX:
            raise QuotaTooSmall(
                f"none of the user's other calls was settled in {UNSETTLED_S_MAX / 60:g} minutes, and {refusal}; "
                "settle each reservation before waiting for another call, lower max_tokens, or raise the budget"
            ) from None

    def reset(self) -> None:
        """Note that a call has been let through."""
        self._usage = None


class WaitingAttempts:
    """Counts the attempts that wait in place on one instance."""

    def __init__(self) -> None:
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def place(self, user: str) -> Iterator[bool]:
        """Take one of a user's places during the block. Yield False if none is free."""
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
