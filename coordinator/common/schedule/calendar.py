"""Evaluate cron expressions in a time zone.

cronsim parses the expression and iterates over naive local times. This module converts them to Unix times, following
Debian cron's rules for daylight saving transitions:

- Fixed-time schedules (neither the minute nor the hour starts with `*`): all times in a gap run once, together, when
  the gap ends. A repeated local time runs only at its first occurrence.
- Interval schedules (`*` or `*/n` in the minute or hour): every instant whose local time matches is due. A repeated
  hour runs twice and a skipped hour does not run, so "every ten minutes" stays ten real minutes.

cronsim's own zone support is not used. It applies these rules only to five-field expressions, and loses times after
half-hour or midnight transitions (Lord Howe, Havana). Resolution is one second. Offsets come from `zoneinfo`.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError
from cronsim.cronsim import Field

FORMAT_HINT = "five fields (minute hour day month weekday), or six with seconds first"
_EPOCH = datetime(1970, 1, 1)
_SECOND = timedelta(seconds=1)
_FIELDS = {
    "second": "0 to 59",
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day-of-month": "1 to 31 (a day that the month has), or L for the last day",
    "month": "1 to 12, or JAN to DEC",
    "day-of-week": "0 to 7 (0 and 7 are Sunday), or SUN to SAT",
}
"""Allowed values by cronsim field name, in six-field order."""


class CronCalendar:
    """An immutable cron expression in a time zone. Raises ValueError if the expression is invalid."""

    __slots__ = ("_walker", "is_interval", "zone")

    def __init__(self, expression: str, zone: ZoneInfo) -> None:
        self.zone = zone
        self._walker = _parse(expression)
        minute, hour = self._walker.parts[1], self._walker.parts[2]
        self.is_interval = minute.startswith("*") or hour.startswith("*")
        """Whether the minute or hour field starts with `*`. This selects the module's daylight saving rule."""

    def next_after_s(self, after_s: int) -> int | None:
        """Return the first scheduled Unix time after `after_s`, or None if there is none within about 50 years."""
        try:
            local = datetime.fromtimestamp(after_s, self.zone)
            return self._next_interval(local, after_s) if self.is_interval else self._next_fixed_time(local, after_s)
        except OverflowError, ValueError, OSError:
            return None  # The calendar ends with the year 9999.

    def local_matches(self, first: datetime, end: datetime) -> Iterator[datetime]:
        """Yield matching local times in [first, end), including those that a transition skips."""
        for match in self._walk_from(first - _SECOND):
            if match >= end:
                return
            yield match

    def _next_fixed_time(self, local: datetime, after_s: int) -> int | None:
        """Return the next time of a fixed-time schedule. Each local match maps to one instant, in order."""
        walker = self._walk_from(_naive(local))
        for match in walker:
            first_offset_s, second_offset_s = self._offsets_s(match)
            match_s = _seconds(match)
            if first_offset_s < second_offset_s:  # In a gap: run when it ends.
                moment_s = self._find_transition(match_s - second_offset_s, match_s - first_offset_s)
            else:
                moment_s = match_s - first_offset_s
            if moment_s > after_s:
                return moment_s
        return None

    def _next_interval(self, local: datetime, after_s: int) -> int | None:
        """Return the next time of an interval schedule."""
        found_s = self._first_matching(_naive(local), after_s)
        first_offset_s, second_offset_s = self._offsets_s(_naive(local))
        if local.fold == 0 and first_offset_s > second_offset_s:
            # The clock is about to go back, so an earlier local time may be the next match.
            local_s = _seconds(_naive(local))
            change_s = self._find_transition(local_s - first_offset_s, local_s - second_offset_s)
            repeat_begins = _EPOCH + timedelta(seconds=change_s + second_offset_s) - _SECOND
            repeated_s = self._first_matching(repeat_begins, change_s - 1)
            if repeated_s is not None and (found_s is None or repeated_s < found_s):
                return repeated_s
        return found_s

    def _first_matching(self, from_local: datetime, after_s: int) -> int | None:
        """Return the first instant after `after_s` among the local matches after `from_local`."""
        walker = self._walk_from(from_local)
        for match in walker:
            first_offset_s, second_offset_s = self._offsets_s(match)
            match_s = _seconds(match)
            if first_offset_s < second_offset_s:  # In a gap: continue from its end.
                change_s = self._find_transition(match_s - second_offset_s, match_s - first_offset_s)
                walker.dt = _EPOCH + timedelta(seconds=change_s + second_offset_s) - _SECOND
                continue
            for offset_s in (first_offset_s, second_offset_s):
                if match_s - offset_s > after_s:
                    return match_s - offset_s
        return None

    def _walk_from(self, local: datetime) -> CronSim:
        """Return an iterator over the naive matches after `local`."""
        walker = copy.copy(self._walker)
        walker.dt = local
        return walker

    def _offsets_s(self, local: datetime) -> tuple[int, int]:
        """Return the UTC offsets before and after the transition at `local`; equal if there is none."""
        first = local.replace(tzinfo=self.zone).utcoffset()
        second = local.replace(tzinfo=self.zone, fold=1).utcoffset()
        assert first is not None
        assert second is not None
        return (first.days * 86_400 + first.seconds, second.days * 86_400 + second.seconds)

    def _find_transition(self, before_s: int, after_s: int) -> int:
        """Find the first second of the new offset in (before_s, after_s] by bisection."""
        new_offset = datetime.fromtimestamp(after_s, self.zone).utcoffset()
        while after_s - before_s > 1:
            middle_s = (before_s + after_s) // 2
            if datetime.fromtimestamp(middle_s, self.zone).utcoffset() == new_offset:
                after_s = middle_s
            else:
                before_s = middle_s
        return after_s


def count_seconds(field: str) -> int:
    """Return how many seconds of a minute the first of six fields matches. Raises ValueError."""
    return len(_parse(f"{field} * * * * *").seconds)


def _parse(expression: str) -> CronSim:
    fields = expression.split()
    if len(fields) not in (5, 6):
        raise ValueError(f"is not a cron expression: it has {len(fields)} fields; use {FORMAT_HINT}")
    try:
        return CronSim(_normalize(fields), _EPOCH)
    except (CronSimError, ValueError, AssertionError) as error:
        name = str(error).removeprefix("Bad ")
        if name not in _FIELDS:
            raise ValueError(f"is not a cron expression: {str(error) or 'unreadable'}; use {FORMAT_HINT}") from None
        value = ["0", *fields][-6:][list(_FIELDS).index(name)]
        raise ValueError(f'is not a cron expression: bad {name} "{value}"; use {_FIELDS[name]}') from None


def _normalize(fields: list[str]) -> str:
    """Rewrite the forms that cronsim refuses, or reads differently from Debian's cron."""
    fields = ["0", *map(str.upper, fields)][-6:]
    for day in (Field.DAY, Field.DOW):
        if fields[day] == "?":
            fields[day] = "*"
    return " ".join(",".join(_normalize_range(field, term) for term in fields[field].split(",")) for field in Field)


def _normalize_range(field: Field, term: str) -> str:
    if not (match := re.fullmatch(r"(\w+)-(\w+)(/0*[1-9][0-9]*)?", term)):
        return term
    first, last = field.int(match[1]), field.int(match[2])
    if match[2] == "SUN" and first:
        last = 7
    # cronsim would read 5-5/2 as 5-59/2.
    return str(first) if first == last else f"{first}-{last}{match[3] or ''}"


def _naive(local: datetime) -> datetime:
    return local.replace(tzinfo=None, fold=0)


def _seconds(local: datetime) -> int:
    since = local - _EPOCH
    return since.days * 86_400 + since.seconds
