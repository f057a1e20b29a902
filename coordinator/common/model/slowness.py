"""Lengthen failure detection timeouts for slow daemons, as in Lifeguard (Dadgar, Phillips and Currey, 2018). No I/O.

Each class gives a *slowdown*: the factor, from 1 to `SLOWDOWN_MAX`, by which a failure detector multiplies its timeout.
It is 1 on a healthy cluster. It only delays suspicion and never changes a lease, so safety does not depend on it.
"""

from __future__ import annotations

import math

SLOWDOWN_MAX = 8.0
USUAL_LATENESS_S = 0.05
"""The average timer delay that the default timeouts tolerate."""
WINDOW_S, STEP_S_MAX, LATENESS_S_MAX = 10.0, 1.0, 0.5
"""A single pause, however long, adds at most 0.5 s * 1 s / 10 s = `USUAL_LATENESS_S` to the average."""
REMEMBERED_S = 120.0


class Lateness:
    """The moving average of how late one daemon's timers fire. A daemon that is short of CPU is late all the time."""

    def __init__(self) -> None:
        self._mean_s = 0.0
        self._noted_at_s = math.inf

    def note(self, now_s: float, due_s: float) -> None:
        """Record that a timer has fired."""
        weight = min(max(0.0, now_s - self._noted_at_s), STEP_S_MAX) / WINDOW_S
        self._mean_s += weight * (min(max(0.0, now_s - due_s), LATENESS_S_MAX) - self._mean_s)
        self._noted_at_s = now_s

    def slowdown(self) -> float:
        """Return the average timer delay as a multiple of `USUAL_LATENESS_S`, from 1 to `SLOWDOWN_MAX`."""
        return bounded(self._mean_s / USUAL_LATENESS_S)


class WrongSuspicions:
    """Doubles a peer's timeout each time that the peer is suspected but turns out to be alive, up to `slowdown_max`.

    The factor returns to 1 once the peer has not missed the normal timeout for `REMEMBERED_S`.
    """

    def __init__(self, slowdown_max: float) -> None:
        self._slowdown_max = slowdown_max
        self._slowdown = 1.0
        self._until_s = -math.inf

    def note(self, now_s: float) -> None:
        """Record that a suspected peer was alive."""
        self._slowdown = min(2 * self.slowdown(now_s), self._slowdown_max)
        self._until_s = now_s + REMEMBERED_S

    def renew(self, now_s: float) -> None:
        """Keep the current factor for another `REMEMBERED_S`, because the peer has missed the normal timeout."""
        self._slowdown, self._until_s = self.slowdown(now_s), now_s + REMEMBERED_S

    def slowdown(self, now_s: float) -> float:
        """Return the current factor."""
        return self._slowdown if now_s < self._until_s else 1.0


def bounded(slowdown: float) -> float:
    """Clamp a slowdown to the range from 1 to `SLOWDOWN_MAX`. NaN becomes 1."""
    return min(SLOWDOWN_MAX, max(1.0, slowdown))
