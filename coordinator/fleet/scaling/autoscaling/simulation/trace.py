"""Read a recorded load from CSV or JSON Lines: a time series, exported history, or a log with one row per request."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.simulation.trace_file import read_trace_file

DURATION_S_MAX = 366 * DAY_S
REQUEST_STEP_S = 5.0
_MILLISECONDS_MIN = 1e11
"""The smallest timestamp that is read as milliseconds (1973). As seconds, it would be in the year 5138."""


@dataclass(frozen=True, slots=True)
class Trace:
    """Offered load at regular steps."""

    start_s: float
    """Unix time of the first value."""
    step_s: float
    values: Sequence[float]
    """Busy slots that the load needs. NaN marks a gap."""
    source: str = "a time series"
    """A description of the input for display, such as "500 requests of 2 s each"."""

    @property
    def duration_s(self) -> float:
        return len(self.values) * self.step_s

    @property
    def peak(self) -> float:
        return max(value for value in self.values if not math.isnan(value))

    def scaled_to(self, peak: float) -> Trace:
        """Return the trace multiplied so that its highest value is `peak`. A trace without load is unchanged."""
        factor = peak / (self.peak or 1)
        return replace(self, values=[value * factor for value in self.values])


def read_trace(
    path: Path, *, column: str = "", is_request_log: bool = False, service_s: float = 2.0, is_ms: bool = False
) -> Trace:
    """Read a CSV file whose first column is the time: ISO 8601 (UTC by default), or Unix seconds or milliseconds.

    A file that starts with "{" is JSON Lines. Its time is the field "timestamp" or "time", or else the first field.

    Args:
        column: The column with the load. The default is "value", or the second of exactly two columns. A file with
            neither is a request log, unless its times are evenly spaced.
        is_request_log: Count rows as requests, whatever the columns are.
        service_s: How long each request of a log occupies a slot.
        is_ms: Numeric times are milliseconds, however small.

    Raises:
        InvalidRequest: The file is unreadable or malformed. The message names the line.
    """
    header, rows = read_trace_file(path)
    index = None if is_request_log else _find_column(path, header, column)
    times: list[float] = []
    values: list[float] = []
    for line, row in rows:
        try:
            if len(row) != len(header):
                raise ValueError(f"expected {len(header)} columns, found {len(row)}")
            time_s = _parse_time(row[0], is_ms)
            if times and abs(time_s - times[0]) > DURATION_S_MAX:
                raise ValueError(f"time {row[0]!r} is over a year from the first row; use a shorter trace")
            if index is not None:
                if times and time_s <= times[-1]:
                    raise ValueError(f"time {row[0]!r} does not increase; sort the rows, or use --requests for a log")
                values.append(_parse_load(row[index]))
            times.append(time_s)
        except ValueError as error:
            raise InvalidRequest(f"{path}:{line}: {error}") from None
    intervals = [later - earlier for earlier, later in itertools.pairwise(times)]
    step_s = statistics.median_low(intervals)
    if index is None:
        # Requests do not arrive like clockwork, so such a file is a series whose column was not named.
        is_evenly_spaced = step_s >= 1 and intervals.count(step_s) > 0.9 * len(intervals)
        if is_evenly_spaced and len(header) > 1 and not is_request_log:
            raise InvalidRequest(f"{path}:1: choose one of {', '.join(header[1:])} with --column, or use --requests")
        return _from_requests(times, service_s)
    if all(map(math.isnan, values)):
        raise InvalidRequest(f"{path}:{rows[0].line}: column {header[index]!r} has no values")
    return _from_samples(times, values, step_s=max(1.0, step_s), column=header[index])


def _find_column(path: Path, header: list[str], column: str) -> int | None:
    """Return the index of the column with the load, or None if the file has none."""
    names = [name.lower() for name in header]
    wanted = column.lower() or "value"
    if wanted in names[1:]:
        return names.index(wanted, 1)
    if column:
        raise InvalidRequest(f"{path}:1: there is no load column {column!r}; the columns are {', '.join(header)}")
    return 1 if len(header) == 2 else None


def _parse_time(text: str, is_ms: bool) -> float:
    try:
        if text.replace(".", "", 1).isdigit():
            number = float(text)
            moment = datetime.fromtimestamp(number / 1_000 if is_ms or number >= _MILLISECONDS_MIN else number, UTC)
        else:
            moment = datetime.fromisoformat(text)
    except ValueError, OverflowError, OSError:
        raise ValueError(f"invalid time {text[:60]!r}; use ISO 8601 or Unix seconds") from None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _parse_load(text: str) -> float:
    try:
        value = float(text or "nan")
    except ValueError:
        value = -1
    if value < 0 or value > 1e18:
        raise ValueError(f"invalid load {text[:60]!r}; use a non-negative number, or --requests for a request log")
    return value


def _from_samples(times: Sequence[float], values: Sequence[float], *, step_s: float, column: str) -> Trace:
    """Put each sample at its nearest step. Steps without one are gaps."""
    start_s = times[0]
    steps = round((times[-1] - start_s) / step_s) + 1
    series = [math.nan] * steps
    for time_s, value in zip(times, values, strict=True):
        series[round((time_s - start_s) / step_s)] = value
    return Trace(start_s, step_s, series, source=f"{len(times):,} samples of {column!r}")


def _from_requests(times: Sequence[float], service_s: float) -> Trace:
    """Return the mean number of requests in service during each step."""
    start_s = min(times)
    duration_s = max(times) - start_s + service_s
    changes = [0.0] * (int(duration_s / REQUEST_STEP_S) + 2)

    def change_load(at_s: float, amount: int) -> None:
        # A change within a step counts for the rest of that step, and in full from the next one.
        step, fraction = divmod(at_s / REQUEST_STEP_S, 1)
        changes[int(step)] += amount * (1 - fraction)
        changes[int(step) + 1] += amount * fraction

    for time_s in times:
        arrival_s = time_s - start_s
        change_load(arrival_s, 1)
        change_load(arrival_s + service_s, -1)
    values = [max(0.0, round(value, 6)) for value in itertools.accumulate(changes[:-1])]
    return Trace(start_s, REQUEST_STEP_S, values, source=f"{len(times):,} requests of {service_s:g} s each")
