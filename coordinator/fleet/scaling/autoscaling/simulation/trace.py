"""Read a recorded load from CSV or JSON Lines: a time series, exported history, or a log with one row per request."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.scaling.autoscaling.simulation.reading.columns import find_load_column, find_time_columns, join
from coordinator.fleet.scaling.autoscaling.simulation.reading.model import Column, TraceError
from coordinator.fleet.scaling.autoscaling.simulation.reading.numbers import read_loads
from coordinator.fleet.scaling.autoscaling.simulation.reading.table import read_table
from coordinator.fleet.scaling.autoscaling.simulation.reading.times import read_times

REQUEST_STEP_S = 5.0


class _Sample(NamedTuple):
    time_s: float
    value: float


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
    columns: str = ""
    """Sentences for display that say which columns were read, and how."""
    unit: str = ""
    """The unit that the file writes after each value, such as "req/s"."""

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
    path: Path,
    *,
    column: str = "",
    time_column: str = "",
    time_format: str = "",
    decimal_mark: str = "",
    is_request_log: bool = False,
    service_s: float = 2.0,
) -> Trace:
    """Read a trace. The options are needed only where the file is ambiguous.

    Args:
        column: The name or number of the column with the load.
        time_column: The name or number of the column with the time.
        time_format: One of TIME_FORMATS, or "milliseconds".
        decimal_mark: One of DECIMAL_MARKS.
        is_request_log: Count rows as requests, whatever the columns are.
        service_s: How long each request of a log occupies a slot.

    Raises:
        ConfigError: The file cannot be read or decoded.
        InvalidRequest: It is malformed or ambiguous. The message names the line.
    """
    try:
        table = read_table(read_text(path))
        time_columns = find_time_columns(table, time_column)
        time_cells = join(time_columns)
        times = read_times(time_cells, time_format=time_format, decimal_mark=decimal_mark)
        time_labels = " and ".join(f"'{each.label}'" for each in time_columns)
        time_note = f"Time: column {time_labels}, as {times.notation}."
        load = None
        if not is_request_log:
            load = find_load_column(table, column, time_columns=time_columns, times=times.seconds)
        if load is None:
            trace = _from_requests(times.seconds, service_s)
            return replace(trace, columns=f"{time_note} Load: one request for each row.")
        loads = read_loads(load, decimal_mark)
        samples = _in_order(time_cells, times.seconds, loads.values)
    except TraceError as error:
        raise InvalidRequest(f"{path}:{error}") from None
    trace = _from_samples(samples)
    return replace(trace, columns=f"{time_note} Load: column '{load.label}'.", unit=loads.unit)


def _in_order(column: Column, times: Sequence[float], values: Sequence[float]) -> list[_Sample]:
    """Return the samples with the oldest first. Raises TraceError unless the rows are sorted one way or the other."""
    is_newest_first = times[-1] < times[0]
    for row in range(1, len(times)):
        is_earlier = times[row] < times[row - 1]
        if times[row] == times[row - 1] or is_earlier != is_newest_first:
            raise column.error(
                row,
                f"time {column.quote(row)} repeats or is out of order; export one sorted series, "
                "in UTC if the clocks changed, or use --requests for a request log",
            )
    return sorted(map(_Sample, times, values, strict=True))


def _from_samples(samples: Sequence[_Sample]) -> Trace:
    """Put the samples on regular steps that are short enough for the closest ones.

    Where samples share a step, the highest counts, so that no peak is lost.
    """
    intervals = [later.time_s - earlier.time_s for earlier, later in itertools.pairwise(samples)]
    usual_s = statistics.median_low(intervals)
    step_s = usual_s
    if min(intervals) <= usual_s / 2:
        # One stray sample must not make the steps shorter than those of the simulation.
        step_s = max(min(intervals), min(usual_s, REQUEST_STEP_S))
    step_s = max(1.0, round(step_s * 2) / 2)  # Half seconds are exact, and hide the jitter of a sampler.

    start_s = samples[0].time_s
    gaps = 0
    series: list[float] = []
    for sample, lasts_s in zip(samples, _durations(intervals, usual_s), strict=True):
        offset_s = sample.time_s - start_s
        first = round(offset_s / step_s)
        end = max(first + 1, round((offset_s + lasts_s) / step_s))
        if first > len(series):
            gaps += 1
        series += [math.nan] * (end - len(series))
        for step in range(first, end):
            if math.isnan(series[step]) or sample.value > series[step]:
                series[step] = sample.value
    return Trace(start_s, step_s, series, source=_describe(samples, gaps))


def _durations(intervals: Sequence[float], usual_s: float) -> list[float]:
    """Return how long each sample lasts: until the next, unless rows are missing.

    Rows are missing where one interval is much longer than the usual one and than those beside it.
    Several long intervals in succession are coarser samples, as monitoring tools keep of older data.
    """
    padded = [usual_s, *intervals, usual_s]
    durations = []
    for before_s, interval_s, after_s in zip(padded, intervals, padded[2:], strict=False):
        expected_s = max(usual_s, before_s, after_s)
        durations.append(interval_s if interval_s <= 1.5 * expected_s else expected_s)
    return [*durations, durations[-1]]


def _describe(samples: Sequence[_Sample], gaps: int) -> str:
    empty = sum(math.isnan(sample.value) for sample in samples)
    text = f"{len(samples) - empty:,} samples"
    if empty:
        text += f" and {empty:,} without a value"
    if gaps:
        noun = "gap" if gaps == 1 else "gaps"
        text += f" ({gaps:,} {noun} inferred from missing rows)"
    return text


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
