"""Spread catch-up planning over time so that it does not block the leader.

After a full outage or a wall clock step, every job needs a plan at once. One plan scans up to about 1,600 scheduled
times (5,500 with the largest `catch_up_limit`) at 15 to 20 us each. Blocking the event loop for 0.3 s would trigger an
election.

- Each slice of SLICE_S has a budget of TIMES_PER_SLICE. The last plan may overrun it, and the excess is charged to the
  next slice. Measured: 25 to 40 ms at a time, and a third of the event loop on average.
- Jobs over the budget wait in FIFO order. Jobs that need no plan are not delayed.
"""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.common.model import Monotonic
from coordinator.common.model.cron import CronJob
from coordinator.common.schedule.parser import Schedule
from coordinator.core.control.timers import Moment
from coordinator.features.cron.scheduler.catch_up import CatchUpPlan, TimeCounter, make_plan

TIMES_PER_SLICE = 1_000
SLICE_S = 0.05


class CatchUpPlanner:
    """Builds catch-up plans, scanning only about `TIMES_PER_SLICE` scheduled times every `SLICE_S` seconds."""

    def __init__(self) -> None:
        self._waiting: dict[str, None] = {}
        self._counts = TimeCounter()
        self._times_left = TIMES_PER_SLICE
        self._slice_at: Monotonic | None = None

    @property
    def next_slice(self) -> Monotonic | None:
        """When planning resumes, or None if no job is queued."""
        return self._slice_at if self._waiting else None

    def plan(self, at: Moment, job: CronJob, schedule: Schedule, reason: str) -> CatchUpPlan | None:
        """Return the job's plan, or queue the job and return None if the budget is spent."""
        self._begin_slice(at.now)
        if self._times_left <= 0:
            self._waiting[job.id] = None
            return None
        self._waiting.pop(job.id, None)
        before = self._counts.scanned
        plan = make_plan(schedule, job.spec, job.closed_until_ms, at.wall, reason, self._counts)
        self._times_left -= self._counts.scanned - before
        return plan

    def next_jobs(self, now: Monotonic) -> Iterator[str]:
        """Yield the ids of jobs that wait for a plan, while budget remains. Call at the end of `CronControl._step`."""
        self._begin_slice(now)
        while self._waiting and self._times_left > 0:
            job_id = next(iter(self._waiting))
            del self._waiting[job_id]
            yield job_id
        if not self._waiting:
            self._counts.forget()

    def _begin_slice(self, now: Monotonic) -> None:
        if self._slice_at is None or now >= self._slice_at:
            self._times_left = min(TIMES_PER_SLICE, self._times_left + TIMES_PER_SLICE)
            self._slice_at = Monotonic(now + SLICE_S)
