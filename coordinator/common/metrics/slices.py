"""Latency histograms for 10-second *slices* of time, and their sums over all workers on the leader. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_P6
from coordinator.api.v1.metrics_pb2 import Histogram, HistogramReport
from coordinator.common.metrics.buckets import BUCKET_MAX, PERCENTS, percentiles_ms
from coordinator.common.metrics.registry import CLUSTER, LATENCIES, Subject

SLICE_MS = 10_000
WINDOW_MS = 60_000
"""Current percentiles cover the slices that overlap this period."""
REMEMBERED_S = 180.0
"""How long the leader can tell a repeated report from new events. Workers repeat only their last `WINDOW_MS`."""
REQUEST_S_MAX = 3.0
"""A write or a submission that takes longer counts as not served. Clients give up an attempt after 5 s."""
COUNT_MAX = 1 << 32
SLA = "sla_percent"
"""Its histogram has the late tasks in bucket 0, and the others in bucket 1."""

_CLASS_NAMES = {f"P{number}" for number in range(TASK_PRIORITY_P6 - TASK_PRIORITY_P0 + 1)}


class Key(NamedTuple):
    """Identifies a histogram."""

    time_ms: int
    metric: str
    pool: str = ""
    task_class: str = ""

    @classmethod
    def of(cls, message: Histogram) -> Key:
        """Return the key of a message."""
        return cls(message.time_unix_ms, message.metric, message.pool, message.task_class)


def encode(key: Key, counts: Mapping[int, int], step_ms: int = SLICE_MS) -> Histogram:
    """Build a message."""
    return Histogram(
        time_unix_ms=key.time_ms,
        step_ms=step_ms,
        metric=key.metric,
        pool=key.pool,
        task_class=key.task_class,
        buckets=counts.keys(),
        counts=counts.values(),
    )


def decode(message: Histogram) -> Counter[int]:
    """Return the counts of a message by bucket."""
    return Counter(dict(zip(message.buckets[:], message.counts[:], strict=False)))


class Collector:
    """The sums over all workers, for one leadership term."""

    def __init__(self) -> None:
        self._sums: defaultdict[Key, Counter[int]] = defaultdict(Counter)
        self._reports: defaultdict[Key, dict[tuple[str, int], bytes]] = defaultdict(dict)
        """The last message of each worker process, which is far smaller than its counts."""
        self._changed_at_s: dict[Key, float] = {}
        self._unsaved: set[Key] = set()

    def add(self, node_id: str, report: HistogramReport, now_s: float) -> None:
        """Count what is new in a worker's report. Invalid histograms are ignored."""
        source = node_id, report.process
        for message in report.histograms:
            key, counts = Key.of(message), decode(message)
            is_known = (key.metric in LATENCIES or key.metric == SLA) and key.task_class in _CLASS_NAMES
            is_bounded = counts and max(counts) <= BUCKET_MAX and counts.total() <= COUNT_MAX
            if not is_known or not is_bounded or not key.pool or key.time_ms % SLICE_MS:
                continue
            if growth := counts - decode(Histogram.FromString(self._reports[key].get(source, b""))):
                self._reports[key][source] = message.SerializeToString()
                self._sums[key].update(growth)
                self._unsaved.add(key)
            self._changed_at_s[key] = now_s

    def take_unsaved(self) -> list[Histogram]:
        """Return the sums that have grown since the last call."""
        keys, self._unsaved = self._unsaved, set()
        return [encode(key, self._sums[key]) for key in keys]

    def percentiles(self, now_s: float, now_ms: int) -> dict[Subject, dict[str, float]]:
        """Return the last minute's percentiles, such as `wait_time_p95`, and forget old slices."""
        for key in [key for key, at_s in self._changed_at_s.items() if at_s < now_s - REMEMBERED_S]:
            del self._changed_at_s[key], self._reports[key]
            self._sums.pop(key, None)
            self._unsaved.discard(key)
        series: defaultdict[tuple[str, str, str], Counter[int]] = defaultdict(Counter)
        for key, counts in self._sums.items():
            if key.metric in LATENCIES and -SLICE_MS <= now_ms - key.time_ms < WINDOW_MS + SLICE_MS:
                series[key[1:]].update(counts)
        merged: defaultdict[tuple[Subject, str], Counter[int]] = defaultdict(Counter)
        for (metric, pool, task_class), counts in series.items():
            for subject in (CLUSTER, Subject("pool", pool), Subject("class", task_class)):
                merged[subject, metric].update(counts)
        values: defaultdict[Subject, dict[str, float]] = defaultdict(dict)
        for (subject, metric), counts in merged.items():
            values[subject].update(zip((f"{metric}_p{each}" for each in PERCENTS), percentiles_ms(counts), strict=True))
        return values
