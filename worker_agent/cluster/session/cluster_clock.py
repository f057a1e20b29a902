"""The cluster's time: the leader's wall clock, continued on this worker's monotonic clock. No I/O.

Task records hold absolute times, and any worker may become their owner. All workers therefore need the same time,
whatever their own wall clocks say. The masters keep a skewed clock from leading (raft/protocol/clock_guard.py).

The leader reads its clock between the sending of a heartbeat and the arrival of the grant, which bounds the offset on
both sides. The offset moves only as far as those bounds require, so a delayed grant changes nothing.
"""

from __future__ import annotations

from typing import Any

from coordinator.common.model import Clock, Monotonic, WallMs

STEP_MS_MIN = 1_000
STEP_AFTER_S = 30.0
"""How long the leader's time must differ from this clock by `STEP_MS_MIN` or more before this clock jumps to it.

A leader whose clock has jumped is replaced sooner.
"""


class ClusterClock:
    """A `Clock` that ignores steps of the local wall clock, and keeps running while there is no leader."""

    def __init__(self, local: Clock) -> None:
        self._local = local
        self.monotonic: Any = local.monotonic
        self._offset_ms = local.wall_ms() - 1000 * local.monotonic()
        self._disputed_since: Monotonic | None = None
        self.is_set = False
        """Whether a lease grant has supplied the leader's time. Until then the time is local, and may be wrong."""

    def wall_ms(self) -> WallMs:
        return WallMs(round(1000 * self._local.monotonic() + self._offset_ms))

    @property
    def skew_ms(self) -> int:
        """How far the local wall clock is ahead of the cluster's time."""
        return self._local.wall_ms() - self.wall_ms()

    def observe(self, leader_ms: int, sent_at: Monotonic) -> None:
        """Take the leader's time from a grant that has just arrived for a heartbeat sent at `sent_at`."""
        now = self._local.monotonic()
        offset_ms = min(max(self._offset_ms, leader_ms - 1000 * now), leader_ms + 1 - 1000 * sent_at)
        if self.is_set and abs(offset_ms - self._offset_ms) >= STEP_MS_MIN:
            if self._disputed_since is None:
                self._disputed_since = now
            if now - self._disputed_since < STEP_AFTER_S:
                return
        self._offset_ms, self._disputed_since, self.is_set = offset_ms, None, True
