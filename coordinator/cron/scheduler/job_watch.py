"""What the cron controller remembers of one job."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.cron.model import CronJobSpec
from coordinator.cron.schedule.parser import Schedule
from coordinator.cron.scheduler.catch_up import CatchUpPlan
from coordinator.model import Monotonic, WallMs


@dataclass(slots=True)
class JobWatch:
    """Soft state of one job."""

    spec: CronJobSpec
    schedule: Schedule | None
    """None for a schedule that cannot be read: checks before the proposal keep those out; it is never due."""
    jitter_ms: int
    wake_ms: WallMs | None = None
    """Wall time of the next look; the heap's entry that equals it is the valid one."""
    closed_ms: WallMs | None = None
    """The job's `closed_until_ms` for which `scheduled_ms` was computed."""
    scheduled_ms: WallMs | None = None
    """The next time to decide once all that passed is recorded; due `jitter_ms` later."""
    plan: CatchUpPlan | None = None
    starved_ms: WallMs | None = None
    """The first due time since when no worker of the job served."""
    starved_reason: str = ""
    """Why none did at that time."""
    backoff_until: Monotonic | None = None
    kept_on: str = ""
    """The worker with a slot for a time that is due soon and not decided ahead; empty for none."""
    is_held_up: bool = False
    """True while a time is due, and a launch of the job is just beginning, or one in its way is just ending."""

    def take_kept(self, workers: Sequence[str]) -> str:
        """The worker that kept a slot, which is used now; empty when none did that is among `workers`."""
        kept_on, self.kept_on = self.kept_on, ""
        return kept_on if kept_on in workers else ""
