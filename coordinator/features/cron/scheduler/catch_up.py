"""Plan catch-up for scheduled times that passed without a leader or an available worker.

A time within the job's start deadline, counted from the scheduled time plus jitter, is simply launched late. The
catch-up policy applies to older times:

    NONE     all are missed
    LATEST   the last one is launched, regardless of age; the others are missed
    ALL      the last `catch_up_limit` within `catch_up_window_s` are launched; the others are missed

Each outage is planned once, so decisions do not change as times age while the leader works through the plan.

Times are decided in ascending order. The latest MISSED_RECORDS_MAX missed times get individual records. Older ones
share a summary record with their count, capped at MISSED_COUNT_MAX. It is stored at the last time that it covers, which
moves the watermark past all of them.

Catch-up launches are committed as WAITING with staggered start times (throttle.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.model import WallMs
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec
from coordinator.common.schedule.parser import Schedule, format_wall

MISSED_RECORDS_MAX = 100
MISSED_COUNT_MAX = 1_000
"""Maximum number of missed times that a summary record counts exactly. Beyond it, the record says "more than".

Counting takes about 20 us per time, so this blocks the leader's event loop for at most 20 ms.
"""
SCAN_COST_MIN = 20
"""The fixed cost of one `Schedule.latest` call, in scheduled times scanned, for the planning budget.

It approximates how often the search window doubles from one minute to the length of a long outage.
"""


@dataclass(frozen=True, slots=True)
class CatchUpPlan:
    """Which of a job's overdue scheduled times, up to `until_ms`, to launch. The others are recorded as missed.

    Invariant: `summary_until_ms` is earlier than every member of `launch`.
    """

    until_ms: WallMs
    launch: frozenset[WallMs]
    cause: str
    """The cause of the outage."""
    reason: str
    """The reason recorded for missed times."""
    summary_until_ms: WallMs | None = None
    """The last of the oldest missed times, which share one history record; None if each has its own record."""
    summary_reason: str = ""


@dataclass(frozen=True, slots=True)
class SummaryRecord:
    """A single history record for many times, stored at the last of them."""

    until_ms: WallMs
    reason: str
    counted: int


@dataclass(frozen=True, slots=True)
class TimeCount:
    """The first, last and number of scheduled times in a non-empty interval. Counts up to MISSED_COUNT_MAX + 1."""

    first_ms: WallMs
    last_ms: WallMs
    counted: int


class TimeCounter:
    """Counts scheduled times with a cache, since jobs that share a schedule usually miss the same interval."""

    def __init__(self) -> None:
        self._cache: dict[tuple[Schedule, WallMs, WallMs], TimeCount | None] = {}
        self.scanned = 0
        """Approximate number of scheduled times computed so far. `CatchUpPlanner` uses it to limit its CPU time."""

    def latest(self, schedule: Schedule, after_ms: WallMs, until_ms: WallMs, count: int) -> list[WallMs]:
        """Return the last `count` scheduled times in (after_ms, until_ms], and add the cost to `scanned`."""
        found = schedule.latest(after_ms, until_ms, count)
        # Earlier windows scan about as many times again, and up to half of the last window is discarded.
        self.scanned += SCAN_COST_MIN + 3 * len(found)
        return found

    def count(self, schedule: Schedule, after_ms: WallMs, until_ms: WallMs) -> TimeCount | None:
        """Count the scheduled times in (after_ms, until_ms]. Return None if there are none."""
        interval = (schedule, after_ms, until_ms)
        if interval not in self._cache:
            self._cache[interval] = self._count(schedule, after_ms, until_ms)
        return self._cache[interval]

    def forget(self) -> None:
        """Clear the cache."""
        self._cache.clear()

    def _count(self, schedule: Schedule, after_ms: WallMs, until_ms: WallMs) -> TimeCount | None:
        times = schedule.between(after_ms, until_ms, MISSED_COUNT_MAX + 1)
        self.scanned += len(times) + 1
        if not times:
            return None
        is_all = len(times) <= MISSED_COUNT_MAX
        return TimeCount(times[0], times[-1] if is_all else self.latest(schedule, after_ms, until_ms, 1)[0], len(times))


def make_plan(
    schedule: Schedule, spec: CronJobSpec, decided_until_ms: WallMs, wall_ms: WallMs, reason: str, counts: TimeCounter
) -> CatchUpPlan:
    """Choose which scheduled times to launch, among those after `decided_until_ms` whose start deadline has passed."""
    until_ms = WallMs(wall_ms - spec.jitter_ms - round(spec.start_deadline_s * 1_000) - 1)
    cause = reason
    launch_max, window_from_ms = 0, decided_until_ms
    match spec.catch_up:
        case CatchUpPolicy.NONE:
            pass
        case CatchUpPolicy.LATEST:
            launch_max = 1
            reason += "; only the latest of the missed times is launched"
        case CatchUpPolicy.ALL:
            launch_max = spec.catch_up_limit
            window_from_ms = WallMs(wall_ms - round(spec.catch_up_window_s * 1_000) - 1)
            reason += (
                f"; of the missed times only those of the last {spec.catch_up_window_s:g} s are launched,"
                f" at most {spec.catch_up_limit}"
            )
    times = counts.latest(schedule, decided_until_ms, until_ms, MISSED_RECORDS_MAX + launch_max)
    launch = [time_ms for time_ms in times[-launch_max:] if time_ms > window_from_ms] if launch_max else []
    summary = summarize_times(schedule, decided_until_ms, times[-MISSED_RECORDS_MAX - len(launch) :], reason, counts)
    if summary is None:
        return CatchUpPlan(until_ms, frozenset(launch), cause, reason)
    return CatchUpPlan(until_ms, frozenset(launch), cause, reason, summary.until_ms, summary.reason)


def summarize_times(
    schedule: Schedule, after_ms: WallMs, tail: Sequence[WallMs], reason: str, counts: TimeCounter
) -> SummaryRecord | None:
    """Build one history record for all scheduled times between `after_ms` and `tail`, or None if there are none.

    `tail` holds the latest times, ascending, which get individual records.
    """
    interval = counts.count(schedule, after_ms, WallMs(tail[0] - 1)) if tail else None
    if interval is None:
        return None
    count = str(interval.counted) if interval.counted <= MISSED_COUNT_MAX else f"more than {MISSED_COUNT_MAX}"
    reason += f"; this record covers {count} times since {format_wall(interval.first_ms)}"
    return SummaryRecord(interval.last_ms, reason, interval.counted)
