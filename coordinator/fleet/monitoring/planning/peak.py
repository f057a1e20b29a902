"""Find the last day's peak in the history of metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from coordinator.common.metrics.registry import MetricScope
from coordinator.fleet.monitoring.history import DAY_MS, MINUTE_MS, History

STEP_MS = 10_000
AROUND_MS = 10 * MINUTE_MS
PEAK_SHARE = 0.8
"""The samples with this share of the busiest minute's load belong to the peak."""
PEAK_SAMPLES_MIN = 3
FULL_PERCENT = 90
SAME_RATE_SHARE = 0.9
"""Samples with this share of the peak's request rate show the same load."""
_GROUP = ("plan_workers", "plan_cores", "plan_loop_percent", "plan_memory_percent")
_SHARDS = ("shard_workers", "shard_copies", "plan_shard_percent")
_COMMON = ("busy_slots", "total_instances", "loop_utilization", *_GROUP)
_METRICS: dict[MetricScope, tuple[str, ...]] = {
    "cluster": (*_COMMON, *_SHARDS, "active_users", "request_rate", "service_time", "core_wait_percent"),
    "pool": (*_COMMON, "demand", "slot_utilization", "unhealthy_instances"),
}

Values = Mapping[str, float]
"""The metrics of one subject at one time. A missing one reads as 0."""


class Usage(NamedTuple):
    """The samples of the cluster or of a pool."""

    peak: Sequence[Values]
    day: Sequence[Values]

    def at_peak(self, metric: str) -> float:
        """Return a metric's median, which a deployment or a starting instance does not move."""
        return median(values[metric] for values in self.peak) if self.peak else 0


class Peak(NamedTuple):
    """The time at which the cluster did the most work."""

    cluster: Usage
    pools: Mapping[str, Usage]


def read_peak(history: History, now_ms: int) -> Peak | None:
    """Return the last day's peak, or None if no load has lasted for half a minute."""

    def read(scope: MetricScope, start_ms: int, end_ms: int, step_ms: int) -> dict[str, dict[int, dict[str, float]]]:
        samples = defaultdict[str, dict[int, dict[str, float]]](dict)
        for metric in _METRICS[scope]:
            for name, points in history.query(metric, scope, "", start_ms, end_ms, step_ms).items():
                for at_ms, value in points:
                    samples[name].setdefault(at_ms, defaultdict(float))[metric] = value
        return samples

    day = (now_ms - DAY_MS, now_ms, MINUTE_MS)
    minutes = read("cluster", *day)[""]
    busiest_ms = max(minutes, key=lambda at_ms: _load(minutes[at_ms]), default=None)
    if busiest_ms is None:
        return None

    # A minute in which the load rose or fell mixes two states, so look closer.
    around = (busiest_ms - AROUND_MS, busiest_ms + AROUND_MS, STEP_MS)
    cluster = read("cluster", *around)[""]
    loads = sorted(filter(None, map(_load, cluster.values())))
    if len(loads) < PEAK_SAMPLES_MIN:
        return None
    # The newest minute may consist of one high sample.
    lasting_load = min(_load(minutes[busiest_ms]), loads[-PEAK_SAMPLES_MIN])
    times_ms = [at_ms for at_ms, values in cluster.items() if _load(values) > PEAK_SHARE * lasting_load]
    pool_samples = read("pool", *around)
    times_ms = _prefer_room(times_ms, cluster, pool_samples.values())

    def usage(close: Mapping[int, Values], by_minute: Mapping[int, Values]) -> Usage:
        peak = [close[at_ms] for at_ms in times_ms if at_ms in close]
        return Usage(peak=peak, day=[*close.values(), *by_minute.values()])

    pool_minutes = read("pool", *day)
    pools = {name: usage(samples, pool_minutes[name]) for name, samples in pool_samples.items()}
    return Peak(cluster=usage(cluster, minutes), pools=pools)


def _prefer_room(peak_ms: list[int], cluster: Mapping[int, Values], pools: Iterable[Mapping[int, Values]]) -> list[int]:
    """If workers were full at the peak, return the times at which the same load had room, such as after a scale-out.

    The most tasks run while the workers are full, because they slow each other down. But a full worker hides what the
    load needs, and one that clears a backlog does more than that.
    """
    full_ms = {at_ms for pool in pools for at_ms, values in pool.items() if values["loop_utilization"] >= FULL_PERCENT}
    if len(full_ms.intersection(peak_ms)) < len(peak_ms) / 2:
        return peak_ms
    rate_min = SAME_RATE_SHARE * median(cluster[at_ms]["request_rate"] for at_ms in peak_ms)
    same_load_ms = [at_ms for at_ms, values in cluster.items() if _load(values) and values["request_rate"] >= rate_min]
    with_room_ms = [at_ms for at_ms in same_load_ms if at_ms not in full_ms]
    return with_room_ms if len(with_room_ms) >= PEAK_SAMPLES_MIN else peak_ms


def _load(values: Values) -> float:
    """Return the running turns that the arrivals explain. Turns that pile up in an outage cost nothing."""
    if not values["shard_copies"]:  # No worker with shards was reporting, so the costs are unknown.
        return 0
    return min(values["busy_slots"], values["request_rate"] * values["service_time"] / 1000)
