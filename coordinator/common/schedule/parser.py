"""Parse schedules and compute their times.

    */5 * * * *, 30 0 9 * * MON-FRI    a cron expression in the job's time zone (calendar.py)
    @hourly, @daily, ...               a macro for a cron expression
    @every 90s, @every 1h30m           multiples of the interval since the Unix epoch
    @at 2027-01-05T10:00:00Z           once; without an offset, in the job's time zone
    CRON_TZ=Asia/Tokyo 0 9 * * *       any of these in another time zone

`@every` needs no time zone or start time, so all masters agree on it and neither restarts nor daylight saving shift it.

Invariants: `next_after(t) > t`, and it never decreases as `t` grows. `between` and `latest` agree with repeated calls
to `next_after`. Times are whole seconds.
"""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime
from functools import lru_cache
from typing import Protocol
from zoneinfo import ZoneInfo

from coordinator.common.model import WallMs
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.schedule.calendar import FORMAT_HINT, CronCalendar

EXPRESSION_LENGTH_MAX = 256
MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
EVERY = "@every"
EVERY_S_MAX = 366 * 86_400
SCAN_LIMIT_MIN = 60
"""Number of scheduled times that `Schedule.latest` scans per search window, in addition to twice its `count`.

The first window is one minute long, so it holds at most this many times.
"""
_DURATION = re.compile(r"(?:(\d{1,9})h)?(?:(\d{1,9})m)?(?:(\d{1,9})s)?", re.ASCII)
_EVERY_FORM = f'use "{EVERY} 90s", "{EVERY} 45m" or "{EVERY} 1h30m"'
_CHECK_FROM_S = 1_704_067_200
"""2024-01-01T00:00:00Z. Validation searches from a fixed time so that it is deterministic."""


class Rule(Protocol):
    """The interface shared by cron expressions, `@every` and `@at`."""

    def next_after_s(self, after_s: int) -> int | None:
        """Return the first scheduled Unix time after `after_s`, or None."""
        ...


class Every:
    """An `@every` schedule, which is due at each multiple of `interval_s` seconds since the Unix epoch."""

    __slots__ = ("interval_s",)

    def __init__(self, interval_s: int) -> None:
        self.interval_s = interval_s

    def next_after_s(self, after_s: int) -> int | None:
        """Return the next multiple of the interval."""
        return (after_s // self.interval_s + 1) * self.interval_s


class Once:
    """An `@at` schedule, which is due once, at the Unix time `at_s`."""

    __slots__ = ("at_s",)

    def __init__(self, at_s: int) -> None:
        self.at_s = at_s

    def next_after_s(self, after_s: int) -> int | None:
        """Return the time if it is still to come."""
        return self.at_s if after_s < self.at_s else None


class Schedule:
    """A compiled schedule. Jobs may share an instance, but it is not thread-safe.

    Raises InvalidRequest if the expression or time zone is invalid.
    """

    __slots__ = ("_found_s", "_searched_from_s", "rule")

    def __init__(self, expression: str, time_zone: str) -> None:
        zone = load_zone(time_zone)
        try:
            self.rule: Rule = _parse(expression, zone)
        except ValueError as error:
            raise InvalidRequest(f"schedule {expression!r} {error}") from None
        # Cache the last search, which is valid from its start to its result. Controllers ask for the next time on every
        # job change, and walking the calendar is slow.
        self._searched_from_s = self._found_s = 0

    def next_after(self, wall_ms: WallMs) -> WallMs | None:
        """Return the first scheduled time after `wall_ms`, or None if there is none within about 50 years."""
        after_s = wall_ms // 1_000
        if not self._searched_from_s <= after_s < self._found_s:
            found_s = self.rule.next_after_s(after_s)
            if found_s is None:
                return None
            self._searched_from_s, self._found_s = after_s, found_s
        return WallMs(self._found_s * 1_000)

    def between(self, after_ms: WallMs, until_ms: WallMs, limit: int) -> list[WallMs]:
        """Return the first `limit` scheduled times in (after_ms, until_ms], ascending."""
        found: list[WallMs] = []
        moment = self.next_after(after_ms)
        while moment is not None and moment <= until_ms and len(found) < limit:
            found.append(moment)
            moment = self.next_after(moment)
        return found

    def latest(self, after_ms: WallMs, until_ms: WallMs, count: int) -> list[WallMs]:
        """Return the last `count` scheduled times in (after_ms, until_ms], ascending.

        The search window doubles backwards from `until_ms`, so the cost depends little on the length of the range. A
        window with too many times, as with a seasonal schedule, is bisected.
        """
        if count <= 0:
            return []
        found_max = 2 * count + SCAN_LIMIT_MIN
        short_ms, long_ms = until_ms, None  # Window starts that give too few and too many times.
        from_ms = max(after_ms, WallMs(until_ms - 60_000))
        while True:
            found = self.between(from_ms, until_ms, found_max + 1)
            if len(found) > found_max:
                long_ms = from_ms
            elif len(found) >= count or from_ms <= after_ms:
                return found[-count:]
            else:
                short_ms = from_ms
            if long_ms is None:
                from_ms = max(after_ms, WallMs(until_ms - 2 * (until_ms - from_ms)))
            else:
                from_ms = WallMs((long_ms + short_ms) // 2)


SCHEDULE_CACHE_SIZE = 65_536
"""Number of compiled schedules that `compile_schedule` caches.

It is large enough for every job: a new leader needs all schedules, and compiling one takes about 0.1 ms.
"""


@lru_cache(maxsize=SCHEDULE_CACHE_SIZE)
def compile_schedule(expression: str, time_zone: str) -> Schedule:
    """Return a cached `Schedule`. Raises InvalidRequest."""
    return Schedule(expression, time_zone)


@lru_cache(maxsize=4_096)
def schedule_error(expression: str) -> str | None:
    """Return why a schedule expression is invalid, as a phrase to print after it, or None if it is valid.

    The API and configuration files share this check. It is cached because the search may span years.
    """
    try:
        rule = _parse(expression, ZoneInfo("UTC"))
    except ValueError as error:
        return str(error)
    if isinstance(rule, Once):
        return None
    # Debian's cron refuses this form, and other schedulers disagree about it. Stored schedules still compile.
    if step := re.search(r"(?:^|[\s,])(\w+)/(\d+)", split_zone(expression)[1]):
        return f'has a step without a range; write "{step[1]}-LAST/{step[2]}" or "*/{step[2]}"'
    if rule.next_after_s(_CHECK_FROM_S) is None:
        return "never matches a date; check the day and month fields"
    return None


def split_zone(expression: str) -> tuple[str, str]:
    """Return the zone of a `CRON_TZ=` or `TZ=` prefix, or "" if there is none, and the rest of the expression."""
    prefix = re.match(r"\s*(?:CRON_)?TZ=(\S+)", expression)
    return (prefix[1], expression[prefix.end() :]) if prefix else ("", expression)


def load_zone(name: str) -> ZoneInfo:
    """Load a time zone. Raises InvalidRequest if it is unknown."""
    if fault := zone_error(name):
        raise InvalidRequest(f"time_zone {name!r} {fault}")
    return ZoneInfo(name)


def zone_error(name: str) -> str | None:
    """Return why a time zone name is invalid, as a phrase to print after the name, or None if it is valid."""
    try:
        ZoneInfo(name)
    except KeyError, ValueError, OSError:
        return 'is not an IANA time zone; use one like "Europe/Berlin", or "UTC"'
    return None


def format_wall(wall_ms: WallMs) -> str:
    """Format a time as RFC 3339 in UTC, omitting zero milliseconds."""
    moment = datetime.fromtimestamp(wall_ms // 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    return f"{moment}.{wall_ms % 1_000:03}Z" if wall_ms % 1_000 else f"{moment}Z"


def _parse(expression: str, zone: ZoneInfo) -> Rule:
    """Parse an expression. Raises ValueError with a message that is meant to follow the expression."""
    if len(expression) > EXPRESSION_LENGTH_MAX:
        raise ValueError(f"has {len(expression)} characters; at most {EXPRESSION_LENGTH_MAX} are allowed")
    zone_name, expression = split_zone(expression)
    if zone_name:
        if message := zone_error(zone_name):
            raise ValueError(f"names {zone_name!r}, which {message}")
        zone = ZoneInfo(zone_name)
    parts = expression.split()
    if not parts or not parts[0].startswith("@"):
        return CronCalendar(expression, zone)
    if parts[0] == EVERY:
        return Every(_interval_s(parts[1:]))
    if parts[0] == "@at":
        return Once(_time_s(" ".join(parts[1:]), zone))
    if parts[0] not in MACROS:
        raise ValueError(
            f"is not known; use {', '.join(MACROS)}, @at with a time, {EVERY} with an interval, or {FORMAT_HINT}"
        )
    if len(parts) > 1:
        raise ValueError(f"has extra text after {parts[0]}; write {parts[0]} alone")
    return CronCalendar(MACROS[parts[0]], zone)


def _time_s(text: str, zone: ZoneInfo) -> int:
    """Convert an ISO 8601 time to Unix seconds, rounding up. Raises ValueError."""
    try:
        moment = datetime.fromisoformat(text)
        return math.ceil(moment.replace(tzinfo=moment.tzinfo or zone).astimezone(UTC).timestamp())
    except ValueError, OverflowError:
        raise ValueError('has no valid time after @at; use "@at 2027-01-05T10:00:00Z"') from None


def _interval_s(parts: list[str]) -> int:
    """Convert a duration such as `1h30m` to seconds. Raises ValueError."""
    match = _DURATION.fullmatch(parts[0]) if len(parts) == 1 else None
    if match is None or not parts[0]:
        raise ValueError(f"has no interval of whole hours, minutes and seconds after {EVERY}; {_EVERY_FORM}")
    hours, minutes, seconds = (int(part or 0) for part in match.groups())
    interval_s = hours * 3_600 + minutes * 60 + seconds
    if not 1 <= interval_s <= EVERY_S_MAX:
        raise ValueError(f"has an interval of {interval_s} s; use 1 s to {EVERY_S_MAX // 3_600} h")
    return interval_s
