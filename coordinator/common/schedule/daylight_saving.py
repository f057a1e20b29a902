"""Describe how daylight saving transitions affect a schedule.

The notes follow the rules in calendar.py but are computed separately from the zone's offsets. A property test checks
that the two agree. `@every` schedules have no time zone and get no notes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from coordinator.common.model import WallMs
from coordinator.common.schedule.calendar import CronCalendar
from coordinator.common.schedule.parser import Schedule

DAY_S = 86_400
SEARCH_RADIUS_S = 2 * DAY_S
"""Seconds before and after a scheduled time in which to look for a daylight saving transition that affects it.

It exceeds a day because, if a job's hour is skipped, its next run is a day later.
"""
LISTED_MAX = 3
"""Maximum number of times that a daylight saving note lists individually. More are shown as a range."""
_EPOCH = datetime(1970, 1, 1)


@dataclass(frozen=True, slots=True)
class ClockChange:
    """A UTC offset transition. `at_s` is the first second of the new offset. Offsets are seconds east of UTC."""

    at_s: int
    offset_before_s: int
    offset_after_s: int

    @property
    def shift_s(self) -> int:
        """The size of the transition: positive if clocks go forward, negative if they go back."""
        return self.offset_after_s - self.offset_before_s

    @property
    def local_before(self) -> datetime:
        """The local time of the transition under the old offset."""
        return _EPOCH + timedelta(seconds=self.at_s + self.offset_before_s)

    @property
    def local_after(self) -> datetime:
        """The local time of the transition under the new offset."""
        return _EPOCH + timedelta(seconds=self.at_s + self.offset_after_s)

    @property
    def description(self) -> str:
        """The transition in words, such as "clocks go forward from 02:00 to 03:00"."""
        direction = "forward" if self.shift_s > 0 else "back"
        return f"clocks go {direction} from {_time(self.local_before)} to {_time(self.local_after)}"


def clock_changes(zone: ZoneInfo, after_s: int, until_s: int) -> Iterator[ClockChange]:
    """Yield the transitions in (after_s, until_s] in order. Assumes that they are at least a day apart."""
    before_s, offset_s = after_s, _offset_s(zone, after_s)
    while before_s < until_s:
        next_s = min(before_s + DAY_S, until_s)
        if _offset_s(zone, next_s) != offset_s:
            low_s, high_s = before_s, next_s
            while high_s - low_s > 1:
                middle_s = (low_s + high_s) // 2
                low_s, high_s = (middle_s, high_s) if _offset_s(zone, middle_s) == offset_s else (low_s, middle_s)
            next_s, before_offset_s, offset_s = high_s, offset_s, _offset_s(zone, high_s)
            yield ClockChange(high_s, before_offset_s, offset_s)
        before_s = next_s


def clock_note(schedule: Schedule, moment_ms: WallMs) -> str:
    """Describe how a transition affects a scheduled time, or return "" if none does."""
    rule, moment_s = schedule.rule, moment_ms // 1_000
    if not isinstance(rule, CronCalendar):
        return ""
    for change in clock_changes(rule.zone, moment_s - SEARCH_RADIUS_S, moment_s + SEARCH_RADIUS_S):
        if change.shift_s < 0 and abs(moment_s - change.at_s + 0.5) < -change.shift_s:
            return _describe_repeat(rule, change, moment_s)
        if change.shift_s > 0 and change.at_s <= moment_s and rule.next_after_s(change.at_s - 1) == moment_s:
            return _describe_gap(rule, change, moment_s)
    return ""


def next_clock_note(schedule: Schedule, after_ms: WallMs, until_ms: WallMs) -> tuple[WallMs, str] | None:
    """Return the first scheduled time after `after_ms` that a transition affects, with its note, or None."""
    rule, after_s = schedule.rule, after_ms // 1_000
    if not isinstance(rule, CronCalendar):
        return None
    for change in clock_changes(rule.zone, after_s - SEARCH_RADIUS_S, until_ms // 1_000):
        from_s = max(after_s, min(change.at_s, change.at_s + change.shift_s) - 1)
        moment_s = rule.next_after_s(from_s)
        if moment_s is not None and (note := clock_note(schedule, WallMs(moment_s * 1_000))):
            return WallMs(moment_s * 1_000), note
    return None


def _describe_repeat(rule: CronCalendar, change: ClockChange, moment_s: int) -> str:
    is_first = moment_s < change.at_s
    offset_s = change.offset_before_s if is_first else change.offset_after_s
    time = _time(_EPOCH + timedelta(seconds=moment_s + offset_s))
    runs = "runs the first time"
    if rule.is_interval:
        runs = f"runs both times, here the {'first' if is_first else 'second'}"
    return f"{change.description}: {time} occurs twice, {runs}"


def _describe_gap(rule: CronCalendar, change: ClockChange, moment_s: int) -> str:
    missing = [_time(local) for local in rule.local_matches(change.local_before, change.local_after)]
    if not missing:
        return ""
    at = _time(change.local_after)
    if not rule.is_interval:
        runs = f"runs once at {at}" if len(missing) == 1 else f"run once together at {at}"
    else:
        skipped = "is skipped" if len(missing) == 1 else "are skipped"
        runs = f"resumes at {at}" if moment_s == change.at_s else skipped
    if len(missing) > LISTED_MAX:
        listed = f"{len(missing)} times from {missing[0]} to {missing[-1]}"
    else:
        listed = " and ".join(filter(None, (", ".join(missing[:-1]), missing[-1])))
    return f"{change.description}: {listed} {'does' if len(missing) == 1 else 'do'} not exist, {runs}"


def _offset_s(zone: ZoneInfo, moment_s: int) -> int:
    offset = datetime.fromtimestamp(moment_s, zone).utcoffset()
    assert offset is not None
    return offset.days * DAY_S + offset.seconds


def _time(local: datetime) -> str:
    return f"{local:%H:%M:%S}" if local.second else f"{local:%H:%M}"
