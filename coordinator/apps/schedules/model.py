"""Validate schedules, compute their times, and describe them to callers. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from typing import Any, Literal, Self, TypedDict, Unpack

from xxhash import xxh3_64_intdigest

from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleInfo, ScheduleRun, ScheduleTiming
from coordinator.common.model import WallMs
from coordinator.common.model.errors import InvalidArguments, InvalidRequest, InvalidSchedule, PayloadTooLarge
from coordinator.common.model.keys import check_key
from coordinator.common.schedule import parser
from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.functions import TaskFunction, check_arguments, task_name
from coordinator.fleet.tasks.model import CLASSES, parse_priority, state_name
from coordinator.fleet.tasks.unset_fields import load_arguments

NAME_BYTES_MAX = 200
ARGUMENTS_BYTES_MAX = 64 << 10
"""All schedules of a user fit one response."""
LOCAL_SPREAD_MS = 3_600_000
"""A loop in a user's time zone runs within this long of the job's time."""
AT_UNIX_MS_MAX = 253_370_764_800_000
"""The start of the year 9999."""


class ScheduleOptions(TypedDict, total=False):
    """When and how a schedule runs. Give exactly one of `cron`, `every_s` and `at`."""

    cron: str | None
    """A cron expression, such as "0 9 * * MON-FRI" or "@daily". Its times are in `timezone`, or else in UTC."""
    every_s: float | None
    """An interval of 1 s to 366 days. The first run is within one interval, at a phase that spreads out the users."""
    at: datetime | None
    """One time. If it has passed, the task runs at once."""
    timezone: str
    """The IANA zone of `cron`, by default UTC, or of an `at` that has none."""
    priority: str
    """The class of the runs, "P0" to "P6". Default: the one that the task declares, or else "P5" ("P2" with `at`)."""


def check_name(name: str) -> None:
    """Raise InvalidSchedule unless this can name a schedule."""
    if not isinstance(name, str) or not name.isprintable() or not 1 <= len(name.encode()) <= NAME_BYTES_MAX:
        raise InvalidSchedule(f"invalid schedule name {name!r:.100}; use 1 to {NAME_BYTES_MAX} bytes of printable text")


def define(
    function: TaskFunction | str, arguments: Mapping[str, Any] | None, **options: Unpack[ScheduleOptions]
) -> ScheduleDefinition:
    """Return a checked definition. Raises InvalidSchedule or another InvalidRequest."""
    if unknown := options.keys() - ScheduleOptions.__optional_keys__:
        raise InvalidSchedule(f"unknown schedule option {min(unknown)!r}; pass the task's arguments as a dictionary")
    check_key(task := task_name(function), "task name")
    if not isinstance(arguments, Mapping | None):
        raise InvalidArguments(f"the arguments of {task!r} must be a dictionary, got {type(arguments).__name__}")
    try:
        text = arguments_to_json(arguments or {})
    except ValueError as error:
        raise InvalidArguments(f"cannot encode the arguments of {task!r} as JSON: {error}") from None
    check_arguments(function, arguments)
    priority = parse_priority(str(options.get("priority", "")))
    timing = make_timing(options.get("cron"), options.get("every_s"), options.get("at"), options.get("timezone", ""))
    definition = ScheduleDefinition(task=task, arguments=text, timing=timing, priority=priority)
    check_definition(definition)
    return definition


def define_loop(function: TaskFunction | str, zone: str) -> ScheduleDefinition:
    """Return the checked definition of a loop's schedule. Raises InvalidRequest."""
    _check_zone(zone)
    check_key(task := task_name(function), "task name")
    return ScheduleDefinition(task=task, arguments="{}", timing=ScheduleTiming(is_loop=True, timezone=zone))


def make_timing(cron: str | None, every_s: float | None, at: datetime | None, zone: str) -> ScheduleTiming:
    """Convert the options that say when a schedule runs, without parsing `cron`. Raises InvalidSchedule."""
    if (count := sum(each is not None for each in (cron, every_s, at))) != 1:
        raise InvalidSchedule(f"the schedule has {count} of cron, every_s and at; give exactly one")
    _check_zone(zone)
    if cron is not None:
        if not isinstance(cron, str) or not cron.isascii():
            raise InvalidSchedule(f'cron is {cron!r:.100}; use an expression such as "0 9 * * *"')
        return ScheduleTiming(cron=cron, timezone=zone)
    if every_s is not None:
        if isinstance(every_s, bool) or not isinstance(every_s, int | float) or not 1 <= every_s <= parser.EVERY_S_MAX:
            raise InvalidSchedule(f"every_s is {every_s!r:.100}; use 1 to {parser.EVERY_S_MAX} seconds")
        return ScheduleTiming(every_ms=round(1000 * every_s), timezone=zone)
    if not isinstance(at, datetime) or not 1970 < at.year < 9999:
        raise InvalidSchedule(f"at is {at!r:.100}; use a datetime in the years 1971 to 9998")
    if at.utcoffset() is None:
        if not zone:
            raise InvalidSchedule(f"at is {at}, which has no time zone; give it one, or pass `timezone`")
        at = at.replace(tzinfo=parser.load_zone(zone))
    return ScheduleTiming(at_unix_ms=math.ceil(round(1000 * at.timestamp(), 3)), timezone=zone)


def _check_zone(zone: str) -> None:
    if zone != "" and (problem := parser.zone_error(zone if isinstance(zone, str) else "?")):
        raise InvalidSchedule(f"timezone {zone!r:.100} {problem}")


def check_definition(definition: ScheduleDefinition) -> None:
    """Raise InvalidRequest if a definition is invalid, without looking up its task. It can take milliseconds."""
    timing = definition.timing
    check_key(definition.task, "task name")
    if (size := len(definition.arguments.encode())) > ARGUMENTS_BYTES_MAX:
        raise PayloadTooLarge(
            f"the schedule's arguments have {size} bytes, over the limit of {ARGUMENTS_BYTES_MAX}; "
            "keep the data in the user's state"
        )
    if not {definition.priority, definition.priority_max} <= {0, *CLASSES}:
        raise InvalidRequest(f"invalid priority {definition.priority}; use P0 to P6")
    _check_zone(timing.timezone)
    if timing.is_loop:  # Its times are those of its job, which has been checked.
        return
    if timing.HasField("cron"):
        if problem := parser.schedule_error(timing.cron[: parser.EXPRESSION_LENGTH_MAX + 1]):
            raise InvalidSchedule(f"cron {timing.cron!r:.100} {problem}")
        if parser.split_zone(timing.cron)[1].split()[0] in (parser.EVERY, "@at"):
            raise InvalidSchedule(f"cron {timing.cron!r} is not a calendar; use every_s or at instead")
    elif not (1000 <= timing.every_ms <= 1000 * parser.EVERY_S_MAX or 0 < timing.at_unix_ms < AT_UNIX_MS_MAX):
        raise InvalidSchedule("the schedule has no valid time; give cron, an interval of 1 s to 366 days, or at")


def time_after(user: str, name: str, timing: ScheduleTiming, after_ms: int) -> int:
    """Return a schedule's first time after `after_ms`, or 0. A one-time schedule keeps its time, even a past one."""
    # The phase does not depend on the time of creation, so a turn that repeats the call postpones nothing.
    phase = xxh3_64_intdigest(f"{user}\0{name}".encode())
    if timing.every_ms:
        return after_ms + timing.every_ms - (after_ms - phase) % timing.every_ms
    if timing.is_loop and timing.cron:
        calendar, spread_ms = _compile_loop(timing.cron, timing.timezone)
        offset_ms = phase % spread_ms
        tick_ms = calendar.next_after(WallMs(after_ms - offset_ms))
        return tick_ms + offset_ms if tick_ms else 0
    if timing.cron:
        return parser.Schedule(timing.cron, timing.timezone or "UTC").next_after(WallMs(after_ms)) or 0
    return timing.at_unix_ms


@lru_cache(maxsize=4_096)
def _compile_loop(cron: str, zone: str) -> tuple[parser.Schedule, int]:
    """Return a loop's calendar, and the time over which its users are spread: its shortest interval."""
    # A fixed sample without daylight saving, so that a user's offset never changes.
    ticks = parser.Schedule(parser.split_zone(cron)[1], "UTC").between(WallMs(0), WallMs(AT_UNIX_MS_MAX), 64)
    interval_ms = min((later - earlier for earlier, later in pairwise(ticks)), default=LOCAL_SPREAD_MS)
    return parser.Schedule(cron, zone or "UTC"), min(interval_ms, LOCAL_SPREAD_MS) if zone else interval_ms


@dataclass(frozen=True)
class RunSummary:
    """A run of a schedule. `task_id` is empty if its task was refused."""

    task_id: str
    state: str
    """submitting, unfinished, succeeded, failed, cancelled, expired, or unknown if its record is gone."""
    due_unix_ms: int
    finished_unix_ms: int | None
    error: str

    @classmethod
    def from_proto(cls, run: ScheduleRun) -> Self:
        """Convert a stored run."""
        if run.finished_unix_ms:
            state = state_name(run.state) if run.state else "unknown"
        else:
            state = "unfinished"
        return cls(run.task_id, state, run.due_unix_ms, run.finished_unix_ms or None, run.error)


@dataclass(frozen=True)
class Schedule:
    """A user's schedule. A one-time schedule that has run is `finished`, and is shown without arguments for a day."""

    user: str
    name: str
    state: Literal["active", "paused", "finished"]
    task: str
    arguments: dict[str, Any]
    cron: str | None
    every_s: float | None
    at: datetime | None
    is_loop: bool
    """Whether it follows a cron job. `cron` is then that job's, or None while no such job runs."""
    timezone: str
    priority: str
    next_run_unix_ms: int | None
    last_run: RunSummary | None
    last_error: str
    last_error_unix_ms: int | None

    @classmethod
    def from_proto(cls, user: str, info: ScheduleInfo) -> Self:
        """Convert a stored schedule."""
        definition, timing, status = info.definition, info.definition.timing, info.status
        is_finished = status.HasField("finished")
        return cls(
            user=user,
            name=info.name,
            state="finished" if is_finished else "paused" if status.is_paused else "active",
            task=definition.task,
            arguments=load_arguments(definition.arguments),
            cron=timing.cron or None,
            every_s=timing.every_ms / 1000 or None,
            at=datetime.fromtimestamp(timing.at_unix_ms / 1000, UTC) if timing.at_unix_ms else None,
            is_loop=timing.is_loop,
            timezone=timing.timezone,
            priority=CLASSES[definition.priority].name if definition.priority else "",
            next_run_unix_ms=None if status.is_paused else status.next_unix_ms or None,
            last_run=RunSummary.from_proto(status.last_run) if status.HasField("last_run") else None,
            last_error=status.last_error,
            last_error_unix_ms=status.last_error_unix_ms or None,
        )

    def to_plain(self) -> dict[str, Any]:
        """Return it as JSON values."""
        return vars(self) | {"at": self.at and self.at.isoformat(), "last_run": self.last_run and vars(self.last_run)}
