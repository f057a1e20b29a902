"""What both clocks did since this master leads, and so why a scheduled time was left undecided. Passive."""

from __future__ import annotations

from coordinator.control.timers import Moment
from coordinator.cron.model import CronJob
from coordinator.model import Monotonic, WallMs

STEP_MS_MIN = 1_000
"""The wall clock counts as stepped when it gained so much on the monotonic clock between two looks."""


class ClockWatch:
    """Remembers when it began, the last look, and over what the wall clock stepped forward last."""

    def __init__(self, now: Monotonic, wall: WallMs) -> None:
        self.last = Moment(now, wall)
        self._since_ms = wall
        self._stepped: tuple[WallMs, WallMs] | None = None

    def look(self, now: Monotonic, wall: WallMs) -> Moment:
        """Takes a reading of both clocks."""
        gained_ms = (wall - self.last.wall) - (now - self.last.now) * 1_000
        if gained_ms >= STEP_MS_MIN:
            self._stepped = (self.last.wall, wall)
        self.last = Moment(now, wall)
        return self.last

    def why_undecided(self, job: CronJob, due_ms: WallMs, deadline_ms: WallMs) -> str:
        """Why nobody launched at a time that is older than its deadline."""
        if deadline_ms < self._since_ms:
            return "no leader"
        if self._stepped is not None and self._stepped[0] <= due_ms <= self._stepped[1]:
            return "the wall clock stepped forward over it"
        if deadline_ms < job.updated_ms:
            return "the job was changed when this was too late by its new jitter or deadline"
        return "the leader did not come to it in time"
