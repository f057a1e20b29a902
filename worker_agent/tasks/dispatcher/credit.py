"""How many more tasks a dispatcher may start on an event loop before that loop has caught up. No I/O.

Each start takes one credit. When none is left, the loop is asked for a round (../load/rounds.py), whose end renews
the credit.

Invariant: credit comes back whether or not any task ends, so it cannot leak, and slow models play no part.
"""

from __future__ import annotations

import math
from collections import deque

RATE_WINDOW_S = 2.0
GROUP_SHARE = 0.18
"""Each renewal grants one credit, plus this fraction of the recent number of starts per second.

Tasks that start together share wake-ups and commits. The groups grow until a renewal takes about this fraction of a
second, which also bounds the latency that they add to a P0 turn.
"""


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
    """Counts how many more tasks one pool may start before it must wait for an event loop to catch up.

    The event loop is that of one instance, or that of the dispatcher's own worker.
    """

    def __init__(self, *, is_background: bool) -> None:
        self.is_background = is_background
        self.balance = 1
        """The number of starts left. It is negative (a *debt*) if the balancer chose an instance that had none left."""
        self.exhausted_s = math.inf
        """The monotonic time at which `balance` reached zero, or infinity while it is positive."""
        self._starts = EventRate(RATE_WINDOW_S)

    def spend(self, now_s: float) -> None:
        """Take one credit for a task that starts."""
        self._starts.add(now_s)
        self.balance -= 1
        if self.balance == 0:
            self.exhausted_s = now_s

    def renew(self, now_s: float) -> None:
        """Grant new credit, because the event loop has caught up. The amount grows with the recent rate of starts."""
        group = 1 + int(GROUP_SHARE * self._starts.per_s(now_s))
        self.balance = min(self.balance, 0) + group
        if self.balance > 0:
            self.exhausted_s = math.inf


class Credits:
    """Separate credit for ordinary and background tasks, so that a turn never waits for a slow background renewal."""

    def __init__(self) -> None:
        self.ordinary = Credit(is_background=False)
        self.background = Credit(is_background=True)

    def of(self, *, is_background: bool) -> Credit:
        """Return the background credit or the ordinary credit."""
        return self.background if is_background else self.ordinary
