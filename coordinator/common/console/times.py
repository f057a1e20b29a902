"""Parse command-line times: absolute (`2026-11-23 19:55:47+00:00`) or relative to now (`2h30m` ago)."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from coordinator.common.console.session import now_unix_ms

_DURATION = re.compile(r"(?:(\d{1,6})d)?(?:(\d{1,6})h)?(?:(\d{1,6})m)?(?:(\d{1,9})s)?", re.ASCII)
_UNITS_S = (86_400, 3_600, 60, 1)

if TYPE_CHECKING:
    MomentType = click.ParamType[int]
else:
    # ParamType is not generic in all supported versions of click.
    MomentType = click.ParamType


def parse_duration_s(text: str) -> int | None:
    """Convert a duration such as "2h30m" to seconds, or return None if it is invalid."""
    if not text or (match := _DURATION.fullmatch(text)) is None:
        return None
    return sum(int(count or 0) * unit_s for count, unit_s in zip(match.groups(), _UNITS_S, strict=True))


class TimeParameter(MomentType):
    """A time parameter. Values without a UTC offset use the local time zone."""

    name = "time"

    def convert(self, value: object, parameter: click.Parameter | None, context: click.Context | None) -> int:
        """Convert the value to Unix milliseconds, or raise a usage error."""
        text = str(value).strip()
        if (ago_s := parse_duration_s(text)) is not None:
            return now_unix_ms() - 1_000 * ago_s
        try:
            moment = datetime.fromisoformat(text).astimezone(UTC)
        except ValueError, OverflowError, OSError:
            self.fail(
                f'{text!r} is not a valid time; use "2026-11-23 19:55:47+00:00", "2026-11-23 19:55" (local), or an '
                'age: "90s", "2h30m", "1d"',
                parameter,
                context,
            )
        return round(moment.timestamp() * 1_000)


MOMENT = TimeParameter()


def period_options(since_help: str, until_help: str = "The end.  [default: now]") -> Callable[[Any], Any]:
    """Declare --since and --until. They give `since_ms` and `until_ms` in Unix milliseconds, or 0 if absent."""

    def check(context: click.Context, parameter: click.Parameter, value: int | None) -> int:
        # The masters read 0 as absent.
        at_ms = 0 if value is None else max(1, value)
        period = {**context.params, parameter.name: at_ms}
        if period.get("since_ms", 0) > (period.get("until_ms") or math.inf):
            raise click.UsageError("--since is later than --until; give an earlier time")
        return at_ms

    since = click.option("--since", "since_ms", type=MOMENT, callback=check, help=f"A time or an age. {since_help}")
    until = click.option("--until", "until_ms", type=MOMENT, callback=check, help=until_help)
    return lambda command: since(until(command))
