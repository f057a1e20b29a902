"""The rule by which one machine counts as much slower than its peers. Pure.

The comparison is relative, so machines that are all slow or all overloaded have no outlier.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping

SLOW_RATIO = 5.0
MASTER_SYNC_MS_MAX = 100.0
"""A master's event loop waits for each sync. This is a third of the shortest default election timeout."""


def is_outlier(own_ms: float, others_ms: Collection[float], floor_ms: float) -> bool:
    """Return whether a time is above `floor_ms`, and `SLOW_RATIO` times the median of the others."""
    return bool(others_ms) and own_ms > max(floor_ms, SLOW_RATIO * statistics.median_high(others_ms))


def slow_outliers(times_ms: Mapping[str, float], floor_ms: float) -> list[str]:
    """Return the sorted names whose time is an outlier among the rest."""
    above_floor = sorted(name for name, time_ms in times_ms.items() if time_ms > floor_ms)
    return [
        name
        for name in above_floor
        if is_outlier(times_ms[name], [time_ms for other, time_ms in times_ms.items() if other != name], floor_ms)
    ]
