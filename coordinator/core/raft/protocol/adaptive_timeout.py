"""Lengthen the election timeout on slow masters (slowness.py). The leader lease keeps the configured timeout."""

from __future__ import annotations

from coordinator.common.config.settings import RaftSettings
from coordinator.common.model.slowness import SLOWDOWN_MAX, Lateness, WrongSuspicions


class AdaptiveTimeout:
    """Computes the factor by which this master lengthens its election timeout.

    The factor grows while the master's own timers fire late. It also grows when a leader was silent for longer than the
    timeout, but turned out to be alive.
    """

    def __init__(self, settings: RaftSettings) -> None:
        self.lateness = Lateness()
        self._timeout_s = (settings.election_timeout_s_min + settings.election_timeout_s_max) / 2
        self._wrong_suspicions = WrongSuspicions(SLOWDOWN_MAX)
        self._last_appends: dict[str, tuple[int, float]] = {}
        """(term, monotonic arrival time in seconds) of the latest AppendEntries received, by sender id."""

    def slowdown(self, now_s: float) -> float:
        """Return the factor by which to multiply the configured election timeout."""
        return max(self.lateness.slowdown(), self._wrong_suspicions.slowdown(now_s))

    def on_append(self, now_s: float, sender: str, term: int) -> None:
        """Record the arrival of an AppendEntries message, even from a deposed leader.

        Two appends in the same term prove that the sender was alive in between, so a long gap means that it was slow.
        """
        last_term, last_s = self._last_appends.get(sender, (0, 0.0))
        self._last_appends[sender] = term, now_s
        if term == last_term and 1 < (timeouts := (now_s - last_s) / self._timeout_s) < SLOWDOWN_MAX:
            if timeouts > self._wrong_suspicions.slowdown(now_s):
                self._wrong_suspicions.note(now_s)
            else:
                self._wrong_suspicions.renew(now_s)
