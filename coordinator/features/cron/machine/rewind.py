"""Move a job's watermark (`decided_until_ms`) after the clock was set back. scheduler/rewind.py decides when.

`reached_ms` is the highest watermark that the job had before. A time up to it may have had a launch, so its next launch
gets another key: workers, and the tasks that jobs submit, would otherwise take it for a duplicate.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.features.cron.machine.tables import LAUNCH_TIMES, LAUNCHES, drop_launches, put_job, require_job

KEY_OFFSET_MS_MAX = 999
"""Maximum milliseconds added to a launch's key when its scheduled time recurs after the clock was set back.

The limit keeps the key within the second of the scheduled time.
"""


def reset_watermark(draft: Draft, command: command_pb2.ResetWatermark) -> None:
    """Set a job's `decided_until_ms` after the clock was set back.

    Moving it back lets scheduled times launch again. It may move forward only over times that were decided before.
    """
    job = require_job(draft, command.job_id)
    if job.closed_until_ms != command.closed_until_unix_ms:
        raise Refused(RefusalReason.STALE, f"job {job.id} has changed since the leader checked its clock")
    until_ms = WallMs(command.until_unix_ms)
    reached_ms = max(job.reached_ms, job.closed_until_ms)
    if until_ms > reached_ms:
        raise Refused(RefusalReason.INVALID, f"job {job.id} cannot pass over times that it has never decided")

    moved = replace(job, decided_until_ms=until_ms, skipped_intervals=(), reached_ms=reached_ms)
    if until_ms >= job.closed_until_ms:
        put_job(draft, moved)
        draft.record("cron", job.id, "not catching up on times that were decided before the clock was set back")
        return
    put_job(draft, replace(moved, rewinds=job.rewinds + 1))
    _make_room(draft, job.id, until_ms)
    behind_s = (job.closed_until_ms - until_ms) // 1_000
    draft.record("cron", job.id, f"the clock was set back; continuing from {behind_s} s earlier")


def launch_time_ms(job: CronJob, scheduled_at_ms: int) -> int:
    """Return the timestamp for the key of a scheduled launch, normally `scheduled_at_ms` itself.

    If that time recurs because the clock was set back, a few milliseconds are added to keep the key unique.
    """
    if scheduled_at_ms > job.reached_ms:
        return scheduled_at_ms
    # A key is only a job and a time, so the milliseconds number the pass: 1 after the first rewind, 2 after the second.
    # The offset wraps around to 1, because 0 is the key of the original launch.
    pass_offset_ms = 1 + (job.rewinds - 1) % KEY_OFFSET_MS_MAX
    return scheduled_at_ms + pass_offset_ms


def _make_room(draft: Draft, job_id: str, now_ms: WallMs) -> None:
    """Delete a job's ended launches that are dated after `now_ms`, until they fill at most half of `launches_kept`.

    They remain from before the clock was set back. New launches look older, so retention would prune those first.
    """
    later = [each for each in LAUNCH_TIMES.of(draft).get(job_id, ()) if each > now_ms]
    ended = [each for each in later if LAUNCHES.of(draft)[(job_id, each)].state.has_ended]
    excess = len(ended) - draft.settings.launches_kept // 2
    if excess > 0:
        drop_launches(draft, job_id, ended[:excess])
