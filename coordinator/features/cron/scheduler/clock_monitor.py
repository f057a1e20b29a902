"""Detect wall clock steps and explain why a scheduled time missed its deadline."""

from __future__ import annotations

from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import CronJob
from coordinator.core.control.timers import Moment

STEP_MS_MIN = 1_000
"""Milliseconds that the wall clock must gain or lose against the monotonic clock to count as a step (a jump)."""
STEADY_S = 30.0
"""Seconds that a master must lead, without its wall clock jumping back, before jobs are rewound to that clock.

A leader with a skewed clock is replaced sooner than this.
"""


class ClockMonitor:
    """Detects jumps of the leader's wall clock, and remembers the last forward jump and when leadership began."""

    def __init__(self, now: Monotonic, wall: WallMs) -> None:
        self.last = Moment(now, wall)
        self._since_ms = wall
        self._stepped: tuple[WallMs, WallMs] | None = None
        self.steady_at = Monotonic(now + STEADY_S)

    @property
    def is_steady(self) -> bool:
        """Whether the clock has not gone back, and the leader has not changed, for STEADY_S."""
        return self.last.now >= self.steady_at

    def observe(self, now: Monotonic, wall: WallMs) -> Moment:
        """Record a reading of both clocks and return it."""
        gained_ms = (wall - self.last.wall) - (now - self.last.now) * 1_000
        if gained_ms >= STEP_MS_MIN:
            self._stepped = (self.last.wall, wall)
        elif gained_ms <= -STEP_MS_MIN:
            self.steady_at = Monotonic(now + STEADY_S)
        self.last = Moment(now, wall)
        return self.last

    def missed_reason(self, job: CronJob, due_ms: WallMs, deadline_ms: WallMs) -> str:
        """Return the reason why a scheduled time was not decided before its deadline."""
        if deadline_ms < self._since_ms:
            return "no leader"
        if self._stepped is not None and self._stepped[0] <= due_ms <= self._stepped[1]:
            return "the wall clock stepped forward over it"
        if deadline_ms < job.updated_ms:
            return "already past the deadline when the job's jitter or deadline changed"
        return "the leader did not process it before the deadline"
