"""Decide how a job goes on when its watermark is ahead of the wall clock, because that was set back. Pure.

A job that would pass over just one time keeps its watermark: a daily job that ran early does not run twice. A job that
would pass over more starts again from the present. Times that it passes for the second time are launched only within
their start deadline, and never caught up. A clock that was wrongly set back therefore repeats no backlog later.
"""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.features.cron.model import CronJob
from coordinator.features.cron.schedule.parser import Schedule

REWIND_MS_MIN = 30_000
"""A watermark that is less far ahead is waited for. Masters' clocks may differ by seconds."""


def go_back(job: CronJob, schedule: Schedule, wall: WallMs) -> command_pb2.Command | None:
    """Return the command that makes a job continue from `wall`, or None if it should wait for its watermark."""
    if job.closed_until_ms < wall + REWIND_MS_MIN:
        return None
    first_ms = schedule.next_after(wall)
    second_ms = None if first_ms is None else schedule.next_after(first_ms)
    if second_ms is None or second_ms > job.closed_until_ms:
        return None
    return _reset(job, wall)


def pass_over_repeats(job: CronJob, due_ms: WallMs, wall: WallMs) -> command_pb2.Command | None:
    """Return the command that passes over late times which the job has decided before, or None if there are none."""
    too_late_ms = wall - round(job.spec.start_deadline_s * 1_000) - 1
    if job.closed_until_ms >= job.reached_ms or due_ms > too_late_ms:
        return None
    return _reset(job, min(job.reached_ms, WallMs(too_late_ms - job.spec.jitter_ms)))


def _reset(job: CronJob, until_ms: WallMs) -> command_pb2.Command:
    reset = command_pb2.ResetWatermark(job_id=job.id, until_unix_ms=until_ms)
    return command_pb2.Command(reset_watermark=reset)
