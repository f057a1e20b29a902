"""Tell whether a pool is shared by several users, in constant memory. Pure.

Invariant: `_previous_s` belongs to the most recent user other than `_latest`. So whoever asks, one of the two times is
that of the most recent other user.
"""

from __future__ import annotations

import math

SHARED_S = 600.0
"""A pool counts as shared for this long after another user's task."""


class RecentUsers:
    """When the last two different users of a pool used it."""

    def __init__(self) -> None:
        self._latest = ""
        self._latest_s = -math.inf
        self._previous_s = -math.inf

    def note(self, user: str, now_s: float) -> None:
        """Record a user's task."""
        if user != self._latest:
            self._previous_s = self._latest_s
        self._latest = user
        self._latest_s = now_s

    def has_several(self, now_s: float) -> bool:
        """Return whether two users have used the pool lately."""
        return now_s < self._previous_s + SHARED_S

    def has_other_than(self, user: str, now_s: float) -> bool:
        """Return whether another user has used the pool lately."""
        other_s = self._previous_s if user == self._latest else self._latest_s
        return now_s < other_s + SHARED_S
