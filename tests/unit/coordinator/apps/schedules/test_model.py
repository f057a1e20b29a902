"""The validation and the times of schedules."""

import math
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest

from coordinator.apps.schedules.model import define, time_after
from coordinator.common.model.errors import InvalidSchedule


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"cron": "@daily", "every_s": 5},
        *({"every_s": each} for each in (0, -1, 0.5, math.nan, math.inf, 10**400, True, "5")),
        *({"cron": each} for each in ("", "61 * * * *", "0 0 31 2 *", "@every 5s", "@at 2030-01-01", 5, "\ud800")),
        *({"at": each} for each in (datetime(2030, 1, 1), "2030-01-01", 5, datetime.max.replace(tzinfo=UTC))),
        *({"cron": "@daily", "timezone": each} for each in ("Mars/Base", "../etc", "Europe", None)),
        {"every": 5},
    ],
    ids=lambda options: ascii(options)[:50],
)
def test_an_invalid_time_is_refused(options: dict[str, Any]) -> None:
    """Each gets the same typed error."""
    with pytest.raises(InvalidSchedule):
        define("task", None, **options)


def test_equal_intervals_are_spread_out() -> None:
    """Users who start at the same moment fill the interval evenly."""
    timing = define("task", None, every_s=600).timing
    minutes = Counter((time_after(f"user{number}", "beat", timing, 0) - 1) // 60_000 for number in range(2000))
    assert sorted(minutes) == list(range(10))
    assert max(minutes.values()) < 260


def test_a_daily_time_follows_daylight_saving() -> None:
    """02:30 happens twice in Oslo on 31 October 2027, and runs once."""
    timing = define("task", None, cron="30 2 * * *", timezone="Europe/Oslo").timing
    at_ms, times = round(1000 * datetime(2027, 10, 30, 12, tzinfo=UTC).timestamp()), []
    for _ in range(2):
        at_ms = time_after("ann", "beat", timing, at_ms)
        times.append(f"{datetime.fromtimestamp(at_ms / 1000, UTC):%d %H:%M}")
    assert times == ["31 00:30", "01 01:30"]
