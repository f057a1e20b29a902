"""How many more tasks a dispatcher may start on an event loop before that loop has caught up. Pure.

Each start takes one credit. When none is left, the loop is asked for a round (../../load/rounds.py), whose end renews
the credit.

Invariant: credit comes back whether or not any task ends, so it cannot leak, and slow models play no part.
"""

from __future__ import annotations

import math
from collections import deque

RATE_WINDOW_S = 2.0
GROUP_SHARE = 0.18
"""A round gives one credit, and this share of a second's starts. Tasks that start together share wake-ups and commits.
The groups grow until a round takes about this share of a second, which also bounds what they add to a P0 turn."""
BACKGROUND_GROUP_SHARE = 0.12


class EventRate:
    """Counts the events of the last `window_s`."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._times_s = deque[float]()

    def add(self, now_s: float) -> None:
        """Count an event."""
        self._times_s.append(now_s)
        self._forget_old(now_s)

    def per_s(self, now_s: float) -> float:
        """Return the recent rate."""
        self._forget_old(now_s)
        return len(self._times_s) / self._window_s

    def _forget_old(self, now_s: float) -> None:
        while self._times_s and self._times_s[0] <= now_s - self._window_s:
            self._times_s.popleft()


class Credit:
    """The credit of one pool with one instance, or with the dispatcher's own worker."""

    def __init__(self, *, is_background: bool) -> None:
        self.is_background = is_background
        self.balance = 1
        """It is negative if the balancer has chosen an instance that had none left."""
        self.exhausted_s = math.inf
        """Since when none is left."""
        self._starts = EventRate(RATE_WINDOW_S)

    def spend(self, now_s: float) -> None:
        """Count a start."""
        self._starts.add(now_s)
        self.balance -= 1
        if self.balance == 0:
            self.exhausted_s = now_s

    def renew(self, now_s: float) -> None:
        """Note the end of a round."""
        share = BACKGROUND_GROUP_SHARE if self.is_background else GROUP_SHARE
        group = 1 + int(share * self._starts.per_s(now_s))
        self.balance = min(self.balance, 0) + group
        if self.balance > 0:
            self.exhausted_s = math.inf


class Credits:
    """The two kinds of credit. Background tasks have their own, so that a turn never waits for their rounds."""

    def __init__(self) -> None:
        self.ordinary = Credit(is_background=False)
        self.background = Credit(is_background=True)

    def of(self, *, is_background: bool) -> Credit:
        """Return one of the two."""
        return self.background if is_background else self.ordinary
