"""Samples: how workers summarize events, and how the summaries combine. No I/O.

Workers send rates and means instead of counters, so a new leader needs only one report and a lost report costs nothing.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from coordinator.api.v1.metrics_pb2 import MetricSample
from coordinator.common.metrics.registry import METRICS, RATE_PERIODS_S, MetricScope, Subject
from coordinator.common.model.keys import is_reserved, key_hash

EVENT_WINDOW_S = 60.0
WINDOW_BUCKETS = 12
ACTIVE_MINUTES = 5
NOTE_CHARS_MAX = 300
USER_HASHES_MAX = 1_024
"""The number of smallest user id hashes that are kept to count distinct active users (a k-minimum-values sketch).

Above this many users, the count has a standard error of 1 / sqrt(1024), or 3%.
"""
_HASH_SPACE = 1 << 32


@dataclass(slots=True)
class Sample:
    """The metric values that one source, such as a worker, reports for one subject, such as a pool."""

    values: dict[str, float] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    """By metric, the number of events that its mean is based on, which is its weight in `combine`; 1 if absent."""
    notes: dict[str, str] = field(default_factory=dict)
    """By metric, a short text that explains its value, such as which provider is failing."""

    def add(self, name: str, amount: float) -> None:
        """Add `amount` to the value of the metric `name`, which starts at 0."""
        self.values[name] = self.values.get(name, 0) + amount

    def add_events(self, name: str, total: float, count: int, elapsed_s: float) -> None:
        """Add `count` events whose values sum to `total`, as a rate or a mean according to the metric's unit."""
        if period_s := RATE_PERIODS_S.get(METRICS[name].unit):
            self.add(name, total * period_s / elapsed_s)
        elif count:
            earlier = self.counts.get(name, 0)
            self.counts[name] = earlier + count
            self.values[name] = (self.values.get(name, 0) * earlier + total) / (earlier + count)

    def to_proto(self, subject: Subject) -> MetricSample:
        """Encode the sample for a heartbeat."""
        return MetricSample(
            scope=subject.scope,
            name=subject.name,
            metrics=" ".join(self.values),
            values=self.values.values(),
            counts=self.counts,
            notes=self.notes,
        )

    @classmethod
    def from_proto(cls, message: MetricSample, scope: MetricScope) -> Sample:
        """Decode a sample, dropping unknown metrics and non-finite values."""
        pairs = zip(_known_names(message.metrics, scope), message.values[:], strict=False)
        counts, notes = message.counts, message.notes
        return cls(
            {name: value for name, value in pairs if name and math.isfinite(value)},
            {sys.intern(name): counts[name] or 1 for name in counts},
            notes={name: clean_note(text) for name, text in notes.items() if name in METRICS} if notes else {},
        )


def clean_note(text: str) -> str:
    """Make a worker's text short and printable."""
    return "".join(each if each.isprintable() else " " for each in text[:NOTE_CHARS_MAX])


@lru_cache(maxsize=256)
def _known_names(names: str, scope: MetricScope) -> tuple[str, ...]:
    return tuple(each.name if each and scope in each.scopes else "" for each in map(METRICS.get, names.split()))


def combine(samples: Sequence[Sample], names: Iterable[str]) -> dict[str, float]:
    """Aggregate the named metrics. One that no sample has is omitted."""
    combined: dict[str, float] = {}
    rows = [sample.values for sample in samples]
    for name in names:
        if not (values := [row[name] for row in rows if name in row]):
            continue
        match METRICS[name].aggregation:
            case "sum":
                combined[name] = sum(values)
            case "max":
                combined[name] = max(values)
            case "min":
                combined[name] = min(values)
            case "mean" if METRICS[name].source == "system":
                combined[name] = sum(values) / len(values)
            case "mean":
                counts = [sample.counts.get(name, 1) for sample in samples if name in sample.values]
                combined[name] = sum(value * count for value, count in zip(values, counts, strict=True)) / sum(counts)
    return combined


class EventWindow[Key: Hashable]:
    """Totals of recent events by key. Time advances only in `read`, which keeps `add` cheap."""

    def __init__(self, now_s: float, span_s: float | None = None) -> None:
        self._span_s = span_s or EVENT_WINDOW_S
        self._current: dict[Key, tuple[float, int]] = {}
        self._buckets = deque([(now_s, self._current)])

    def add(self, key: Key, total: float, count: int = 1) -> None:
        """Record `count` events whose values sum to `total`."""
        earlier_total, earlier_count = self._current.get(key, (0, 0))
        self._current[key] = earlier_total + total, earlier_count + count

    def read(self, now_s: float) -> list[tuple[Key, float, int, float]]:
        """Return (key, total, count, seconds covered) for each key with events in the window."""
        if now_s - self._buckets[-1][0] >= self._span_s / WINDOW_BUCKETS:
            self._current = {}
            self._buckets.append((now_s, self._current))
        while len(self._buckets) > 1 and self._buckets[1][0] <= now_s - self._span_s:
            self._buckets.popleft()
        sums: dict[Key, tuple[float, int]] = {}
        for _, bucket in self._buckets:
            for key, (total, count) in bucket.items():
                earlier_total, earlier_count = sums.get(key, (0, 0))
                sums[key] = earlier_total + total, earlier_count + count
        # The floor keeps a single event just after startup from looking like a high rate.
        elapsed_s = max(self._span_s / WINDOW_BUCKETS, now_s - self._buckets[0][0])
        return [(key, total, count, elapsed_s) for key, (total, count) in sums.items()]


class ActiveUsers:
    """Recently seen users in bounded memory: one k-minimum-values sketch per minute."""

    def __init__(self) -> None:
        self._minutes: dict[int, set[int]] = {}

    def add(self, users: Iterable[str], now_s: float) -> None:
        """Record activity. Empty and reserved ids are ignored."""
        hashes = self._minutes.setdefault(int(now_s // 60), set())
        hashes.update(key_hash(user) >> 32 for user in users if user and not is_reserved(user))
        if len(hashes) > 2 * USER_HASHES_MAX:
            hashes.intersection_update(_smallest([hashes]))

    def hashes(self, now_s: float) -> list[int]:
        """Return the smallest `USER_HASHES_MAX` id hashes of the users who were active in the last five minutes."""
        self._minutes = {at: each for at, each in self._minutes.items() if at >= now_s // 60 - ACTIVE_MINUTES}
        return _smallest(self._minutes.values())


def count_users(sketches: Iterable[Iterable[int]]) -> int:
    """Count the distinct users in results of `ActiveUsers.hashes`."""
    hashes = _smallest(sketches)
    return len(hashes) if len(hashes) < USER_HASHES_MAX else round((USER_HASHES_MAX - 1) * _HASH_SPACE / hashes[-1])


def _smallest(sketches: Iterable[Iterable[int]]) -> list[int]:
    return sorted(set().union(*sketches))[:USER_HASHES_MAX]
