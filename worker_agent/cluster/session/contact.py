"""Track since when the leader has heard this worker without a break. No I/O."""

from __future__ import annotations

import math

from coordinator.common.model import Clock


class LeaderContact:
    """The current run of lease grants. A gap of `suspect_s` ends it, because the leader then suspects the worker."""

    def __init__(self, clock: Clock, suspect_s: float) -> None:
        self._clock = clock
        self._suspect_s = suspect_s
        self._since_ms = 0
        self._until_s = -math.inf
        """When the leader begins to suspect this worker, unless another grant arrives first."""

    def note_grant(self) -> None:
        """Record that a lease grant has just arrived."""
        now_s = self._clock.monotonic()
        if now_s >= self._until_s:
            self._since_ms = self._clock.wall_ms()
        self._until_s = now_s + self._suspect_s

    def was_connected_at(self, at_unix_ms: int) -> bool:
        """Return whether the worker has been in contact with a leader ever since a time.

        An open session does not show that. It outlasts a pause during which the leader reports the worker as down.
        """
        return self._clock.monotonic() < self._until_s and self._since_ms <= at_unix_ms
