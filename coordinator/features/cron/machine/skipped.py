"""Track intervals whose scheduled times are skipped because of a pause or a schedule change.

The state machine does not evaluate schedules. At a resume, or a change of schedule or time zone, it stores the
interval's end and the schedule that applied. Any leader can then expand the interval into ascending RecordNoLaunch
commands (scheduler/skip_recorder.py).

Invariant: `closed_until` is the end of the last interval, or `decided_until` if there is none. No scheduled
CommitLaunch at or below it is accepted, regardless of when it was proposed. An interval is dropped when the watermark
reaches its end. An empty or fully recorded interval stays, harmlessly, until a later time is decided.

Scheduled times are whole seconds, so an interval that contains none is merged into the previous one. Edits therefore
add at most one interval per second.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.common.model import ClusterSettings, WallMs
from coordinator.common.model.cron import CronJob, SkippedInterval
from coordinator.core.machine.draft import Draft

JOB_PAUSED = "the job was paused"
ALL_PAUSED = "all jobs were paused"
EDITED = "the schedule was changed"
SKIPPED_INTERVALS_MAX = 32
"""Maximum length of a job's `skipped_intervals`, which wait to be written to its launch history.

At most one is added per second, and recording one takes under a second.
"""


def pause_reason(settings: ClusterSettings, job: CronJob) -> str:
    """Return why the job is paused, or "" if it is not."""
    if job.paused:
        return JOB_PAUSED
    return ALL_PAUSED if settings.is_cron_stopped else ""


def skip_reason(draft: Draft, job: CronJob) -> str:
    """Return the reason to record for undecided times when the job's schedule is replaced."""
    return pause_reason(draft.settings, job) or EDITED


def skip_until_now(draft: Draft, job: CronJob, reason: str) -> CronJob:
    """Return the job with its undecided scheduled times up to now put into a skipped interval.

    They can then no longer launch, and the leader records them as skipped, with `reason`.
    """
    now_ms, closed_ms = draft.time_ms, job.closed_until_ms
    if now_ms <= closed_ms:
        return job
    if now_ms // 1_000 == closed_ms // 1_000:
        if not job.skipped_intervals:
            return replace(job, decided_until_ms=now_ms)
        return replace(
            job, skipped_intervals=(*job.skipped_intervals[:-1], replace(job.skipped_intervals[-1], until_ms=now_ms))
        )
    interval = SkippedInterval(now_ms, job.spec.schedule, job.spec.time_zone, reason)
    earlier = job.skipped_intervals
    if earlier and replace(earlier[-1], until_ms=now_ms) == interval:
        earlier = earlier[:-1]
    job = replace(job, skipped_intervals=(*earlier, interval))
    if len(job.skipped_intervals) > SKIPPED_INTERVALS_MAX:
        job = move_watermark(job, job.skipped_intervals[0].until_ms)
        draft.record(
            "cron",
            job.id,
            f"more than {SKIPPED_INTERVALS_MAX} pending schedule changes; the oldest skipped times may have no record",
        )
    return job


def move_watermark(job: CronJob, until_ms: WallMs) -> CronJob:
    """Return the job with `decided_until_ms` set to `until_ms`, and without the skipped intervals that end by then."""
    return replace(
        job,
        decided_until_ms=until_ms,
        skipped_intervals=tuple(interval for interval in job.skipped_intervals if interval.until_ms > until_ms),
    )
