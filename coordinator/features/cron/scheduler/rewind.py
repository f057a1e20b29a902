"""Decide how a job continues after the wall clock was set back behind its watermark (`closed_until_ms`). Pure.

If at most one scheduled time lies between the clock and the watermark, the job keeps its watermark: a daily job that
ran early does not run twice. If more do, the job starts again from the present. Scheduled times that recur are launched
only within their start deadline, and never caught up. Correcting a clock that was wrongly set back therefore repeats no
backlog.
"""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob
from coordinator.common.schedule.parser import Schedule

REWIND_MS_MIN = 30_000
"""How far a job's `closed_until_ms` must be ahead of the wall clock before it is moved back, in milliseconds.

With a smaller gap the job waits for the clock, because masters' clocks may differ by seconds.
"""


def go_back(job: CronJob, schedule: Schedule, wall: WallMs) -> command_pb2.Command | None:
    """Return the command that restarts a job's schedule from `wall`, after the clock was set back.

    Returns None if the job should instead wait for the clock to reach its `closed_until_ms`.
    """
    if job.closed_until_ms < wall + REWIND_MS_MIN:
        return None
    first_ms = schedule.next_after(wall)
    second_ms = None if first_ms is None else schedule.next_after(first_ms)
    if second_ms is None or second_ms > job.closed_until_ms:
        return None
    return _reset(job, wall)


def pass_over_repeats(job: CronJob, due_ms: WallMs, wall: WallMs) -> command_pb2.Command | None:
    """Return the command that skips overdue times which were already decided before the clock was set back.

    Returns None if there are none. A scheduled time is overdue once its start deadline has passed.
    """
    too_late_ms = wall - round(job.spec.start_deadline_s * 1_000) - 1
    if job.closed_until_ms >= job.reached_ms or due_ms > too_late_ms:
        return None
    return _reset(job, min(job.reached_ms, WallMs(too_late_ms - job.spec.jitter_ms)))


def _reset(job: CronJob, until_ms: WallMs) -> command_pb2.Command:
    reset = command_pb2.ResetWatermark(job_id=job.id, until_unix_ms=until_ms)
    return command_pb2.Command(reset_watermark=reset)
