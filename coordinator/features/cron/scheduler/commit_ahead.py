"""Commit and dispatch launches shortly before they are due, so that they start on time.

Replication, dispatch and the worker's disk write take up to tens of milliseconds, and an election takes half a second.
To hide that latency, a launch is committed `COMMIT_AHEAD_MS` early and dispatched with the remaining delay. The worker
measures the delay on its monotonic clock, so its wall clock does not matter.

Invariant: an early decision equals the one that would be made at the due time. A launch is therefore committed early
only if the overlap policy allows it and a worker has a free slot. All other decisions, including missed and skipped
records, wait for the due time. So do single-attempt jobs (`never`, or `attempts_max = 1`), because an early dispatch
would be lost with its worker. They reserve a slot instead, so that lower-priority jobs cannot take it.

Between the commit and the due time:

- Pausing or deleting the job recalls the attempt, and the launch ends.
- Editing the job, or giving it another owner, recalls the attempt, and the launch is dispatched again. It is cancelled
  if its time is no longer in the schedule.
- A new leader dispatches it again with the remaining delay. A worker that is shutting down declines it.

Only the worker knows whether an attempt has started: it may be due by the time that a recall arrives, or still wait for
its turn in a burst. A recall therefore leaves a started attempt alone (`only_if_pending`).

Decisions are batched at the start of each BATCH_WINDOW_MS, so 100 jobs spread over a second need 10 log entries.
Scheduled times are whole seconds and `COMMIT_AHEAD_MS` plus the window is at most 1 s, so each job has at most one
early launch.
"""

from __future__ import annotations

from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob, Launch, LaunchState
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.schedule.parser import compile_schedule

BATCH_WINDOW_MS = 100


def is_ahead(launch: Launch, wall: WallMs) -> bool:
    """Return whether the launch is committed to a worker but not yet due."""
    return launch.state is LaunchState.COMMITTED and launch.due_ms > wall


def is_unscheduled(launch: Launch, job: CronJob) -> bool:
    """Return whether an edit has removed a scheduled launch's time from the job's schedule, before it was due."""
    if not launch.committed_ms <= job.updated_ms < launch.due_ms:
        return False
    try:
        schedule = compile_schedule(job.spec.schedule, job.spec.time_zone)
    except InvalidRequest:  # Such a job is never due.
        return True
    second_ms = launch.scheduled_at_ms // 1_000 * 1_000  # After a rewind, the key has a few milliseconds added.
    return schedule.next_after(WallMs(second_ms - 1)) != second_ms


def decide_at_ms(due_ms: WallMs, ahead_ms: int) -> WallMs:
    """Return the earliest time to commit a launch that is due at `due_ms`."""
    return WallMs((due_ms - ahead_ms) // BATCH_WINDOW_MS * BATCH_WINDOW_MS) if ahead_ms else due_ms


def start_in_ms(launch: Launch, wall: WallMs, ahead_ms: int) -> int:
    """Return the start delay for a dispatch. It is capped in case the wall clock stepped back."""
    return min(max(0, launch.due_ms - wall), ahead_ms + BATCH_WINDOW_MS)
