"""Limit the total runs per minute of one user's schedules. Pure, and cheap enough for a worker's event loop.

Only schedules that run more than once a minute count. Slower ones are bounded by the limit on schedules per user.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import lru_cache

from google.protobuf.message import DecodeError

from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.common.model.errors import TooManySchedules
from coordinator.common.schedule import parser
from coordinator.common.schedule.calendar import count_seconds

RUNS_PER_MINUTE_MAX = 180


def runs_per_minute(definition: bytes) -> float:
    """Return the runs per minute that a serialized ScheduleDefinition counts toward its user's rate limit.

    That is the number of runs in its busiest minute. The result is 0 if that is at most one, if the definition is
    invalid, or if the schedule follows a `fan_out` job (`is_loop`).
    """
    try:
        timing = ScheduleDefinition.FromString(definition).timing
    except DecodeError:
        return 0
    runs = 60_000 / timing.every_ms if timing.every_ms else _cron_runs(timing.cron[: parser.EXPRESSION_LENGTH_MAX])
    return runs if runs > 1 and not timing.is_loop else 0  # An operator sets the rate of a loop.


@lru_cache(maxsize=4_096)
def _cron_runs(cron: str) -> int:
    fields = parser.split_zone(cron)[1].split()
    try:
        return 60 if parser.EVERY in fields else count_seconds(fields[0]) if len(fields) == 6 else 1
    except ValueError:  # It never runs.
        return 0


def check_rate(stored: Mapping[str, float], changed: Mapping[str, float]) -> None:
    """Raise TooManySchedules if `changed` increases a user's total runs per minute to above `RUNS_PER_MINUTE_MAX`.

    `stored` (the existing schedules) and `changed` both map schedule names to their `runs_per_minute`.
    """
    total = math.fsum({**stored, **changed}.values())
    if round(total, 6) > RUNS_PER_MINUTE_MAX and total > math.fsum(stored.values()):
        raise TooManySchedules(
            f"the user's schedules that run more than once a minute would run {total:g} times a minute, above the "
            f"limit of {RUNS_PER_MINUTE_MAX}; use longer intervals, or remove a schedule first"
        )
