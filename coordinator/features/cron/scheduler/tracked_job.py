"""The scheduler's in-memory state for each job."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.schedule.parser import Schedule
from coordinator.features.cron.scheduler.catch_up import CatchUpPlan


@dataclass(slots=True)
class TrackedJob:
    """A job's cached schedule and scheduling progress. Not replicated."""

    spec: CronJobSpec
    schedule: Schedule | None
    """The compiled schedule, or None if it is invalid and the job is never due. Validation normally prevents that."""
    jitter_ms: int
    wake_ms: WallMs | None = None
    """When the scheduler next checks this job. The job's entries in `CronControl._due` with other times are stale."""
    closed_ms: WallMs | None = None
    """The job's `closed_until_ms` for which `scheduled_ms` was computed."""
    scheduled_ms: WallMs | None = None
    """The next scheduled time after any skipped intervals. It is due `jitter_ms` later."""
    plan: CatchUpPlan | None = None
    starved_ms: WallMs | None = None
    """The first due time for which no worker was available."""
    starved_reason: str = ""
    """Why no worker was available at `starved_ms`."""
    deferred_ms: WallMs | None = None
    """The scheduled time that was on time, but had no slot and was deferred.

    It is not throttled for being late, and is missed at its start deadline.
    """
    backoff_until: Monotonic | None = None
    reserved_worker: str = ""
    """The worker with a slot reserved for an upcoming launch that cannot be committed early, or empty."""
    is_blocked: bool = False
    """Whether the next decision is waiting for another launch of the job to be assigned or to end."""

    def take_reservation(self, workers: Sequence[str]) -> str:
        """Clear `reserved_worker`, and return that worker's id if it is in `workers`, otherwise an empty string."""
        reserved_worker, self.reserved_worker = self.reserved_worker, ""
        return reserved_worker if reserved_worker in workers else ""
