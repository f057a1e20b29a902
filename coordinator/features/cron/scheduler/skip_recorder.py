"""Expand a job's skipped intervals (machine/skipped.py) into history records.

The latest SKIP_RECORDS_MAX times of an interval get individual records. One command writes them all, so the next launch
is not delayed. Older times share a summary record. The limit is lower than for catch-up because the skip was
deliberate, and a job keeps only about 200 launches.

Thousands of jobs can resume together, so the work is bounded:

- One step counts about TIMES_PER_STEP times, then yields to the event loop.
- At most JOBS_AT_ONCE jobs record concurrently. Queued proposals merge into one log entry, and a master handles no
  messages while it applies an entry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob, SkippedInterval
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.schedule.parser import compile_schedule
from coordinator.features.cron.scheduler.catch_up import TimeCounter, summarize_times

SKIP_RECORDS_MAX = 20
TIMES_PER_STEP = 1_000
"""Number of skipped scheduled times that one scheduler step may compute before it yields to the event loop.

That takes about 20 ms, at 20 us per time. The last job of a step can add as much again.
"""
SLICE_S = 0.005
"""Time yielded to the event loop between steps."""
JOBS_AT_ONCE = 50
"""Maximum number of jobs whose skipped times are being committed concurrently.

This limits a log entry to 1,000 history records, matching the command limit of a batch.
"""


@dataclass(frozen=True, slots=True)
class SkipRecord:
    """The contents of one RecordNoLaunch command."""

    scheduled_at_ms: WallMs
    reason: str
    earlier: tuple[WallMs, ...] = ()
    """Earlier times that get individual records, ascending."""
    counted: int = 1
    """The number of scheduled times computed for this record, which counts against `TIMES_PER_STEP`."""


@dataclass(slots=True)
class _Prepared:
    """The history records of one job's skipped times that are computed but not yet committed."""

    closed_ms: WallMs
    """The job's `closed_until_ms` when the records were computed."""
    records: deque[SkipRecord] = field(default_factory=deque)


class SkipRecorder:
    """Computes the history records for each job's skipped times, about `TIMES_PER_STEP` times per scheduler step."""

    def __init__(self) -> None:
        self._prepared: dict[str, _Prepared] = {}
        self._recording: set[str] = set()
        """Jobs with prepared records that are not yet committed."""
        self._waiting: dict[str, None] = {}
        """Ids of the jobs that wait to have their skip records computed, in FIFO order."""
        self._times_left = TIMES_PER_STEP

    @property
    def is_waiting(self) -> bool:
        """Whether any job is waiting to have its skip records computed."""
        return bool(self._waiting)

    def try_prepare(self, job: CronJob) -> bool:
        """Prepare the job's records for `next_record`. If the budget is spent, queue the job and return False."""
        prepared = self._prepared.get(job.id)
        if not job.skipped_intervals or (prepared is not None and prepared.closed_ms == job.closed_until_ms):
            return True
        if job.id not in self._recording and not self._has_room():
            self._waiting[job.id] = None
            return False
        records = deque(skip_records(job))
        self._prepared[job.id] = _Prepared(job.closed_until_ms, records)
        self._times_left -= SKIP_RECORDS_MAX + sum(record.counted for record in records)
        return True

    def next_record(self, job: CronJob) -> SkipRecord | None:
        """Return the next record to commit, or None if there is none."""
        if not job.skipped_intervals:
            self.forget(job.id)
            return None
        records = self._prepared[job.id].records
        while records and records[0].scheduled_at_ms <= job.decided_until_ms:
            records.popleft()
        if records and records[0].earlier and records[0].earlier[0] <= job.decided_until_ms:
            # An earlier proposal with an unknown outcome may have decided some of these times. Recompute the rest.
            records.clear()
            records.extend(skip_records(job))
        if not records:
            self._recording.discard(job.id)
            return None
        self._recording.add(job.id)
        return records[0]

    def forget(self, job_id: str) -> None:
        """Drop the state of a deleted or fully recorded job."""
        self._prepared.pop(job_id, None)
        self._recording.discard(job_id)

    def next_jobs(self) -> Iterator[str]:
        """Yield the ids of waiting jobs while this step's budget lasts, then reset the budget to `TIMES_PER_STEP`.

        Call this at the end of `CronControl._step`.
        """
        while self._waiting and self._has_room():
            job_id = next(iter(self._waiting))
            del self._waiting[job_id]
            yield job_id
        self._times_left = TIMES_PER_STEP

    def _has_room(self) -> bool:
        return self._times_left > 0 and len(self._recording) < JOBS_AT_ONCE


def skip_records(job: CronJob) -> list[SkipRecord]:
    """Return the records for all skipped intervals of the job, by scheduled time."""
    records: list[SkipRecord] = []
    after_ms = job.decided_until_ms
    for interval in job.skipped_intervals:
        records += _records_after(after_ms, interval)
        after_ms = interval.until_ms
    return records


def _records_after(after_ms: WallMs, interval: SkippedInterval) -> list[SkipRecord]:
    try:
        schedule = compile_schedule(interval.schedule, interval.time_zone)
    except InvalidRequest:
        return []  # An invalid schedule is never due.
    times = schedule.latest(after_ms, interval.until_ms, SKIP_RECORDS_MAX)
    if not times:
        return []
    latest = SkipRecord(times[-1], interval.reason, tuple(times[:-1]), len(times))
    summary = summarize_times(schedule, after_ms, times, interval.reason, TimeCounter())
    if summary is None:
        return [latest]
    return [SkipRecord(summary.until_ms, summary.reason, counted=summary.counted), latest]
