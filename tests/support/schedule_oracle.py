"""A brute-force oracle for cron due times that checks every second or minute of real time.

It is independent of coordinator/core/control/, with its own field parser and its own statement of the rules for clock
changes. A fixed-time job is due at the first real instant when the clock reaches or skips a matching local time that it
has not reached or skipped before. An interval job is due at every real instant whose local time matches.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

BOUNDS = ((0, 59), (0, 59), (0, 23), (1, 31), (1, 12), (0, 7))
MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
DAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


@dataclass(frozen=True, slots=True)
class Fields:
    """The six fields of an expression as sets."""

    seconds: frozenset[int]
    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    both_days: bool
    """True if both day and weekday must match, which is the case when either field starts with a star."""
    is_interval: bool

    def match(self, local: datetime) -> bool:
        """Return whether a local time matches the expression."""
        if local.second not in self.seconds or local.minute not in self.minutes or local.hour not in self.hours:
            return False
        if local.month not in self.months:
            return False
        day, weekday = local.day in self.days, (local.weekday() + 1) % 7 in self.weekdays
        return (day and weekday) if self.both_days else (day or weekday)


def read(expression: str) -> Fields:
    """Parse an expression made of stars, numbers, names, ranges, lists and steps."""
    texts = expression.upper().split()
    texts = ["0", *texts] if len(texts) == 5 else texts
    second, minute, hour, day, month, weekday = (
        frozenset(_members(text, *bounds)) for text, bounds in zip(texts, BOUNDS, strict=True)
    )
    return Fields(
        seconds=second,
        minutes=minute,
        hours=hour,
        days=day,
        months=month,
        weekdays=frozenset(number % 7 for number in weekday),
        both_days=texts[3][0] == "*" or texts[5][0] == "*",
        is_interval=texts[1][0] == "*" or texts[2][0] == "*",
    )


def _members(text: str, low: int, high: int) -> Iterator[int]:
    for part in text.split(","):
        span, _, step = part.partition("/")
        if span == "*":
            first, last = low, high
        else:
            begin, _, end = span.partition("-")
            first = _number(begin)
            last = _number(end) if end else high if step else first
        yield from range(first, last + 1, int(step or 1))


def _number(text: str) -> int:
    if text in DAYS:
        return DAYS.index(text)
    return MONTHS.index(text) + 1 if text in MONTHS else int(text)


class Walk:
    """A range of real time in equal steps, with the local time at each step.

    The first step only sets the starting point. It must not fall within a repeated interval after a clock change.
    """

    def __init__(self, zone: ZoneInfo, start_s: int, end_s: int, step_s: int) -> None:
        step = timedelta(seconds=step_s)
        self.moments: list[tuple[int, datetime, list[datetime]]] = []
        """For each later step: its Unix time, its local time, and the local times first reached or skipped there."""
        newest = datetime.fromtimestamp(start_s, zone).replace(tzinfo=None)
        for second in range(start_s + step_s, end_s + 1, step_s):
            local = datetime.fromtimestamp(second, zone).replace(tzinfo=None)
            new = []
            while newest < local:
                newest += step
                new.append(newest)
            self.moments.append((second, local, new))

    def due(self, fields: Fields) -> list[int]:
        """Return the due times in Unix seconds."""
        match = fields.match
        if fields.is_interval:
            return [second for second, local, _ in self.moments if match(local)]
        return [second for second, _, new in self.moments if any(map(match, new))]


def changes_of(zone: ZoneInfo, from_year: int, to_year: int) -> list[int]:
    """Return the first second of each new UTC offset in the given years, inclusive.

    Weekly sampling is enough, because the shortest offset in these years lasts a month (Ramadan in Morocco).
    """
    found = []
    moment = round(datetime(from_year, 1, 1, tzinfo=UTC).timestamp())
    end = round(datetime(to_year + 1, 1, 1, tzinfo=UTC).timestamp())
    week = 7 * 86_400
    while moment < end:
        if (before := _offset(zone, moment)) != _offset(zone, moment + week):
            last, first = moment, moment + week
            while first - last > 1:
                middle = (first + last) // 2
                if _offset(zone, middle) == before:
                    last = middle
                else:
                    first = middle
            found.append(first)
        moment += week
    return found


def _offset(zone: ZoneInfo, second: int) -> timedelta:
    offset = datetime.fromtimestamp(second, zone).utcoffset()
    assert offset is not None
    return offset
