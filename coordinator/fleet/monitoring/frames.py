"""Frames: all values of one scope in one time bucket, packed as 32-bit floats with NaN for no data. No I/O.

A frame of 1,000 workers takes about 160 kB. It is the unit of storage and of transfer between masters, so neither
costs an object or a database row per value.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat

from coordinator.api.v1.metrics_pb2 import MetricFrame
from coordinator.common.metrics.expression import WINDOW_S_MAX
from coordinator.common.metrics.registry import NAMES_BY_SCOPE, PERCENTILES, MetricScope


def pack(scope: MetricScope, time_ms: int, subjects: Mapping[str, Mapping[str, float]]) -> MetricFrame:
    """Build a frame from values by subject name."""
    cells = array("f")
    for values in subjects.values():
        cells.extend(map(values.get, NAMES_BY_SCOPE[scope], repeat(math.nan)))
    return _frame(scope, time_ms, subjects, cells)


def average(scope: MetricScope, time_ms: int, frames: Iterable[MetricFrame]) -> MetricFrame:
    """Average frames cell by cell, ignoring missing data. A percentile takes its last value instead of the mean."""
    rows: dict[str, array[float]] = {}
    for frame in frames:
        for name, row in _rows(scope, frame):
            rows.setdefault(name, array("f")).extend(row)
    width = len(NAMES_BY_SCOPE[scope])
    parts = [slice(-1 if name in PERCENTILES else 0, None) for name in NAMES_BY_SCOPE[scope]]
    columns = (_present(cells[index::width])[parts[index]] for cells in rows.values() for index in range(width))
    return _frame(scope, time_ms, rows, array("f", (sum(each) / len(each) if each else math.nan for each in columns)))


def select(frame: MetricFrame, metrics: Sequence[str]) -> MetricFrame:
    """Return a frame with only some of the metrics."""
    columns, cells = frame.metrics.split(), array("f", frame.values)
    kept = [index for index, name in enumerate(columns) if name in metrics]
    values = array("f", (cells[start + index] for start in range(0, len(cells), len(columns)) for index in kept))
    names = " ".join(columns[index] for index in kept)
    return MetricFrame(time_unix_ms=frame.time_unix_ms, metrics=names, names=frame.names, values=bytes(values))


def column(frame: MetricFrame, metric: str) -> Iterable[tuple[str, float]]:
    """Return (subject name, value or NaN) for one metric."""
    if metric not in (metrics := frame.metrics.split()):
        return ()
    return zip(frame.names.split(" "), array("f", frame.values)[metrics.index(metric) :: len(metrics)], strict=False)


class RecentFrames:
    """The last minutes of one scope in memory, for the window functions of expressions."""

    def __init__(self, scope: MetricScope) -> None:
        self._scope = scope
        self._columns = {name: index for index, name in enumerate(NAMES_BY_SCOPE[scope])}
        self._subjects: dict[str, tuple[list[int], array[float]]] = {}
        """By subject name: the frames' times in Unix milliseconds, and one row of values per time in a flat array."""

    def add(self, frame: MetricFrame) -> None:
        """Append a frame and drop what is older than the longest window."""
        time_ms, width = frame.time_unix_ms, len(self._columns)
        for name, row in _rows(self._scope, frame):
            times, cells = self._subjects.setdefault(name, ([], array("f")))
            kept = bisect_left(times, time_ms)  # All of them, unless the clock went back.
            times[kept:], cells[kept * width :] = [time_ms], row
        for name, (times, cells) in list(self._subjects.items()):
            expired = bisect_left(times, time_ms - WINDOW_S_MAX * 1000)
            del times[:expired], cells[: expired * width]
            if not times:
                del self._subjects[name]

    def since(self, name: str, metric: str, start_ms: float) -> Sequence[float]:
        """Return a subject's samples from `start_ms` on."""
        if name not in self._subjects or metric not in self._columns:
            return ()
        (times, cells), width = self._subjects[name], len(self._columns)
        return _present(cells[bisect_left(times, start_ms) * width + self._columns[metric] :: width])


def _present(values: Sequence[float]) -> Sequence[float]:
    return values if math.isfinite(sum(values)) else list(filter(math.isfinite, values))


def _frame(scope: MetricScope, time_ms: int, names: Iterable[str], cells: array[float]) -> MetricFrame:
    metrics = " ".join(NAMES_BY_SCOPE[scope])
    return MetricFrame(scope=scope, time_unix_ms=time_ms, metrics=metrics, names=" ".join(names), values=bytes(cells))


def _rows(scope: MetricScope, frame: MetricFrame) -> Iterator[tuple[str, array[float]]]:
    """Yield each subject's row in this release's column order."""
    metrics, cells = tuple(frame.metrics.split()), array("f", frame.values)
    is_current = metrics == NAMES_BY_SCOPE[scope]
    for name, start in zip(frame.names.split(" "), range(0, len(cells), len(metrics)), strict=False):
        row = cells[start : start + len(metrics)]
        if not is_current:
            values = dict(zip(metrics, row, strict=True))
            row = array("f", [values.get(metric, math.nan) for metric in NAMES_BY_SCOPE[scope]])
        yield name, row
