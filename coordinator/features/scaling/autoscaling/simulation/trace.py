"""Read a recorded load from CSV or JSON Lines: a time series, exported history, or a log with one row per request."""

from __future__ import annotations

import csv
import itertools
import json
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import DAY_S

DURATION_S_MAX = 366 * DAY_S
REQUEST_STEP_S = 5.0
_TIME_FIELDS = ("timestamp", "time")
_MILLISECONDS_MIN = 1e11
"""As seconds, this would be the year 5138; as milliseconds, it is 1973."""


@dataclass(frozen=True, slots=True)
class Trace:
    """Offered load at regular steps."""

    start_s: float
    """Unix time of the first value."""
    step_s: float
    values: Sequence[float]
    """Busy slots that the load needs. NaN marks a gap."""
    source: str = "a time series"
    """How the file was interpreted."""

    @property
    def duration_s(self) -> float:
        return len(self.values) * self.step_s

    @property
    def peak(self) -> float:
        return max(value for value in self.values if not math.isnan(value))

    def scaled_to(self, peak: float) -> Trace:
        """Return the same shape with another peak. A trace without load is unchanged."""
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
    header, rows = _read_rows(path)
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
        if not is_request_log and len(header) > 1 and step_s >= 1 and intervals.count(step_s) > 0.9 * len(intervals):
            raise InvalidRequest(f"{path}:1: choose one of {', '.join(header[1:])} with --column, or use --requests")
        return _from_requests(times, service_s)
    if all(map(math.isnan, values)):
        raise InvalidRequest(f"{path}:{rows[0][0]}: column {header[index]!r} has no values")
    step_s = max(1.0, step_s)
    series = [math.nan] * (round((times[-1] - times[0]) / step_s) + 1)
    for time_s, value in zip(times, values, strict=True):
        series[round((time_s - times[0]) / step_s)] = value
    return Trace(times[0], step_s, series, f"{len(times):,} samples of {header[index]!r}")


def _read_rows(path: Path) -> tuple[list[str], list[tuple[int, list[str]]]]:
    """Return the column names, and the data rows with their line numbers. Unnamed columns are numbered from 1."""
    try:
        with path.open(encoding="utf-8-sig", errors="replace", newline="") as file:
            is_json = file.read(1_024).lstrip().startswith("{")
            file.seek(0)
            if is_json:
                return _read_json_lines(path, file)
            reader = csv.reader(file, strict=True)
            rows = [(reader.line_num, [cell.strip() for cell in row]) for row in reader if row]
    except OSError as error:
        raise InvalidRequest(f"cannot read {path}: {error.strerror}") from None
    except csv.Error as error:
        raise InvalidRequest(f"{path}:{reader.line_num}: invalid CSV: {error}") from None
    header = rows.pop(0)[1] if rows and not rows[0][1][0][:1].isdigit() else []
    if len(rows) < 2:
        raise InvalidRequest(f"{path}:{reader.line_num + 1}: a trace needs at least two rows of data")
    return header or [str(number + 1) for number in range(len(rows[0][1]))], rows


def _read_json_lines(path: Path, lines: Iterable[str]) -> tuple[list[str], list[tuple[int, list[str]]]]:
    """Return the same as `_read_rows`. The fields of the first object are the columns."""
    header: list[str] = []
    rows = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            record = json.loads(line)
        except (ValueError, RecursionError):
            record = None
        if not record or not isinstance(record, dict):
            raise InvalidRequest(f"{path}:{number}: invalid JSON Lines; write one object with a time on each line")
        header = header or sorted(record, key=lambda name: name.lower() not in _TIME_FIELDS)
        rows.append((number, ["" if record.get(name) is None else str(record[name]) for name in header]))
    if len(rows) < 2:
        raise InvalidRequest(f"{path}:{rows[0][0] + 1}: a trace needs at least two rows of data")
    return header, rows


def _find_column(path: Path, header: list[str], column: str) -> int | None:
    names, wanted = [name.lower() for name in header], column.lower() or "value"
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
    except (ValueError, OverflowError, OSError):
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


def _from_requests(times: Sequence[float], service_s: float) -> Trace:
    """Return the mean number of requests in service during each step."""
    start_s = min(times)
    changes = [0.0] * (int((max(times) - start_s + service_s) / REQUEST_STEP_S) + 2)
    for time_s in times:
        for offset_s, sign in ((0.0, 1), (service_s, -1)):
            step, fraction = divmod((time_s - start_s + offset_s) / REQUEST_STEP_S, 1)
            changes[int(step)] += sign * (1 - fraction)
            changes[int(step) + 1] += sign * fraction
    values = [max(0.0, round(value, 6)) for value in itertools.accumulate(changes[:-1])]
    return Trace(start_s, REQUEST_STEP_S, values, f"{len(times):,} requests of {service_s:g} s each")
