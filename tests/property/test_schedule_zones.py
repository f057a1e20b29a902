"""Compare schedules with `tests/support/schedule_oracle.py` around every clock change in every zone, 2024 to 2030.

The regular suite draws a few expressions for each change, different ones in each zone. The campaign draws many:
`SCHEDULE_DRAWS=60 tools/test -m campaign -k schedule`.
"""

from __future__ import annotations

import os
import random
import zoneinfo
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from zoneinfo import ZoneInfo

import pytest

from coordinator.common.model import WallMs
from coordinator.common.schedule.daylight_saving import clock_note
from coordinator.common.schedule.parser import Schedule
from tests.support.schedule_oracle import Walk, changes_of, read

YEARS = (2024, 2030)
DRAWS_IN_SUITE = 3
DRAWS_IN_CAMPAIGN = int(os.environ.get("SCHEDULE_DRAWS", "40"))
MUST_HAVE = {
    "Australia/Lord_Howe": 14,  # Half an hour.
    "America/Havana": 14,  # At midnight.
    "Europe/Dublin": 14,  # Summer time is the standard, winter time the exception.
    "America/Scoresbysund": 13,
    "Antarctica/Troll": 14,  # Two hours.
    "Asia/Almaty": 1,  # Set back once, permanently.
}
"""Zones that the enumeration must find, with their numbers of changes."""


@dataclass(frozen=True, slots=True)
class Change:
    """One clock change in one zone."""

    zone_name: str
    at_s: int

    @property
    def zone(self) -> ZoneInfo:
        """The time zone."""
        return ZoneInfo(self.zone_name)

    def local(self, seconds_later: int) -> datetime:
        """Return the local time `seconds_later` seconds after the change."""
        return datetime.fromtimestamp(self.at_s + seconds_later, self.zone).replace(tzinfo=None)


@cache
def all_changes() -> tuple[Change, ...]:
    """Return the clock changes of all zones, counting zones with identical changes once."""
    found: dict[tuple[object, ...], list[Change]] = {}
    for name in sorted(zoneinfo.available_timezones()):
        changes = [Change(name, at_s) for at_s in changes_of(ZoneInfo(name), *YEARS)]
        alike = tuple((change.at_s, change.local(-1), change.local(0)) for change in changes)
        # A zone in MUST_HAVE represents its group.
        if alike and (alike not in found or name in MUST_HAVE):
            found[alike] = changes
    return tuple(change for changes in found.values() for change in changes)


def expressions(change: Change, rng: random.Random) -> Iterator[str]:
    """Yield an endless stream of five-field expressions, fixed-time and interval, that are due near the change."""
    near = [change.local(-1), change.local(0), change.local(-1) + timedelta(seconds=1), change.local(7_200)]
    while True:
        moment = rng.choice(near)
        hours = sorted({moment.hour, rng.choice(near).hour})
        minute = rng.choice(
            (
                "0",
                "30",
                "15,45",
                "5-25/10",
                "0-59/20",
                "50/3",
                f"{rng.randrange(60)}",
                f"{rng.randrange(60)}",
                "*/7",
                "*/30",
                "*",
            )
        )
        hour = rng.choice(
            (f"{moment.hour}", ",".join(map(str, hours)), f"{hours[0]}-{hours[-1]}", "0-23/2", "0-23", "*", "*/5")
        )
        weekday = f"{moment:%a}"
        day = rng.choice(("* *", "* *", f"{moment.day} *", f"{moment.day},1 {moment.month}", f"*/2 {moment:%b}"))
        yield f"{minute} {hour} {day} {rng.choice(('*', '*', weekday, f'{weekday},3-4'))}"


def compare(change: Change, walk: Walk, expression: str, start_s: int, end_s: int) -> None:
    """Assert that the schedule matches the oracle, and that clock notes appear only on the affected times."""
    schedule, fields = Schedule(expression, change.zone_name), read(expression)
    found = schedule.between(WallMs(start_s * 1_000), WallMs(end_s * 1_000), 100_000)
    expected = walk.due(fields)
    where = f"{expression!r} in {change.zone_name} around {change.at_s}"
    assert [moment // 1_000 for moment in found] == expected, where
    touched = {moment for moment, _, new in walk.moments if len(new) > 1}
    shown = Counter(local for _, local, _ in walk.moments)
    local_at = {moment: local for moment, local, _ in walk.moments}
    for second in expected if len(expected) <= 40 else ():
        note = clock_note(schedule, WallMs(second * 1_000))
        if shown[local_at[second]] > 1:
            assert "occurs twice" in note, where
        elif second in touched and not fields.match(local_at[second]):
            assert "not exist" in note, where
        elif not fields.is_interval and second not in touched:
            assert "not exist" not in note, where


def minutes_around(change: Change, draws: int, rng: random.Random) -> None:
    """Check every minute from four hours before the change to six hours after it."""
    start_s, end_s = change.at_s - 4 * 3_600, change.at_s + 6 * 3_600
    walk = Walk(change.zone, start_s, end_s, 60)
    drawn = expressions(change, rng)
    for _ in range(draws):
        compare(change, walk, next(drawn), start_s, end_s)


def seconds_around(change: Change, draws: int, rng: random.Random) -> None:
    """Check every second within two minutes of the change."""
    start_s, end_s = change.at_s - 120, change.at_s + 120
    walk = Walk(change.zone, start_s, end_s, 1)
    drawn = expressions(change, rng)
    for _ in range(draws):
        second = rng.choice(("0", "*/20", "59", "7-50/9", f"{rng.randrange(60)}"))
        compare(change, walk, f"{second} {next(drawn)}", start_s, end_s)


def test_zone_enumeration_includes_unusual_transitions() -> None:
    """The enumeration includes every change of the zones with half-hour, midnight, negative and one-time changes."""
    counts: dict[str, int] = {}
    for change in all_changes():
        counts[change.zone_name] = counts.get(change.zone_name, 0) + 1
    assert {name: counts.get(name, 0) for name in MUST_HAVE} == MUST_HAVE
    assert counts["Africa/Casablanca"] >= 4  # Back for Ramadan, forward after it. Later years depend on tzdata.
    assert len(counts) >= 30


def test_schedules_match_the_oracle_by_minute_at_every_zone_change() -> None:
    """Around every change in every zone, random schedules match the oracle minute by minute."""
    for number, change in enumerate(all_changes()):
        minutes_around(change, DRAWS_IN_SUITE, random.Random(number))


def test_schedules_match_the_oracle_by_second_at_every_zone_change() -> None:
    """Around every change in every zone, random schedules with a seconds field match the oracle second by second."""
    for number, change in enumerate(all_changes()):
        seconds_around(change, DRAWS_IN_SUITE, random.Random(number))


def test_intervals_are_multiples_of_unix_time() -> None:
    """`@every` is due at each Unix time that is a multiple of its interval, regardless of clock changes."""
    rng = random.Random(1)
    for change in random.Random(2).sample(all_changes(), 20):
        interval_s = rng.choice((1, 7, 90, 600, 1_800, 3_600, 5_400))
        start_s, end_s = change.at_s - 2_000, change.at_s + 6_000
        expected = [second for second in range(start_s + 1, end_s + 1) if second % interval_s == 0]
        found = Schedule(f"@every {interval_s}s", change.zone_name).between(
            WallMs(start_s * 1_000), WallMs(end_s * 1_000), 100_000
        )
        assert [moment // 1_000 for moment in found] == expected


@pytest.mark.campaign
@pytest.mark.timeout(7_200)
def test_schedule_campaign() -> None:
    """Many more random schedules match the oracle at every change, by minute and by second."""
    for number, change in enumerate(all_changes()):
        minutes_around(change, DRAWS_IN_CAMPAIGN, random.Random(f"minutes {number}"))
        seconds_around(change, max(1, DRAWS_IN_CAMPAIGN // 4), random.Random(f"seconds {number}"))
