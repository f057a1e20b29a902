"""Record metrics in a handler process. The worker collects them about once per second.

Recording is thread-safe and does no I/O. The names are defined in coordinator/common/metrics/registry.py.
"""

from __future__ import annotations

import gc
import math
import threading
from contextvars import ContextVar

from coordinator.common.metrics.buckets import Observations, bucket_of
from coordinator.common.metrics.registry import LATENCIES, find_metric

current_pool: ContextVar[str] = ContextVar("current_pool", default="")
"""The pool of the running task."""
current_class: ContextVar[str] = ContextVar("current_class", default="")

_lock = threading.Lock()
_recorded: dict[tuple[str, str], tuple[float, int]] = {}
_latencies = Observations()
_notes: dict[tuple[str, str], str] = {}


def record(name: str, value: float = 1, weight: int = 1) -> None:
    """Add an amount to a rate, or `weight` observations to a mean. Raises InvalidRequest for an unknown metric.

    A negative or non-finite value is dropped: bad data from a provider must not fail the task.
    """
    key = current_pool.get(), find_metric(name, "node").name
    if 0 <= value < math.inf:
        with _lock:
            total, count = _recorded.get(key, (0.0, 0))
            _recorded[key] = total + float(value) * weight, count + weight
            if name in LATENCIES:
                _latencies[name, key[0], current_class.get(), bucket_of(value)] += weight


def note(name: str, cause: str) -> None:
    """Explain a metric's value in alerts and in the status. Readers see it, so it must not quote a payload."""
    with _lock:
        _notes[current_pool.get(), name] = cause


def drain() -> list[tuple[str, str, float, int]]:
    """Return (pool, metric, total, count) for everything recorded since the last call."""
    with _lock:
        rows = [(*key, *amounts) for key, amounts in _recorded.items()]
        _recorded.clear()
    return rows


def drain_latencies() -> list[tuple[str, str, str, int, int]]:
    """Return (metric, pool, class, bucket, count) for the latencies recorded since the last call."""
    with _lock:
        rows = [(*key, count) for key, count in _latencies.items()]
        _latencies.clear()
    return rows


def notes() -> list[tuple[str, str, str]]:
    """Return (pool, metric, cause) for every note since the last call."""
    with _lock:
        rows = [(*key, cause) for key, cause in _notes.items()]
        _notes.clear()
    return rows


class CollectionCounter:
    """Counts this process's full garbage collections. Young ones are frequent in any healthy process."""

    def __init__(self) -> None:
        self._count = 0
        self.take()

    def take(self) -> int:
        """Return the number since the last call."""
        before = self._count
        self._count = int(gc.get_stats()[-1]["collections"])
        return self._count - before
