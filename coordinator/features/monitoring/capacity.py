"""Capacity levels, the planning model and the growth projection. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from coordinator.api.v1.metrics_pb2 import CapacityIndicator, CapacityPlan, GetCapacityResponse
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.monitoring.expression import parse
from coordinator.features.monitoring.provider import PROVIDER_UNAVAILABLE
from coordinator.features.monitoring.registry import METRICS

LEVELS = ("no data", "ok", "warning", "critical", "emergency")
INDICATORS = {
    "cpu_percent": ("CPU usage", (70, 85, 95)),
    "loop_utilization": ("Event loops", (80, 90, 95)),
    "memory_percent": ("Memory usage", (75, 90, 95)),
    "disk_percent": ("Disk usage", (80, 90, 95)),
    "queue_depth": ("Queue depth", (50, 100, 200)),
    "task_latency": ("Response time", (1_000, 3_000, 5_000)),
    "error_rate": ("Error rate", (1, 5, 10)),
    "gpt_latency": ("Model latency", (2_000, 5_000, 10_000)),
}
"""Each metric's title, and the values above which its level is warning, critical and emergency."""
ALTERNATIVES = {
    "cpu_percent": ("host_cpu_percent", "CPU usage"),
    "memory_percent": ("host_memory_percent", "Memory usage"),
    "queue_depth": ("tasks_throttled", "Throttled tasks"),
}
"""The metric and title that replace an indicator while their value is higher."""

STREAMS_PER_WORKER = 100
"""The replies that a two-core worker streams at once; see "Streaming" in tools/benchmarks/README.md."""

# The planning model is an assumption about heavy agents, such as those that each drive a browser.
USERS_PER_INSTANCE = 5
PEAK_FACTOR = 1.5
# A base instance has 2 cores and 4 GB. A reasoning model's long calls need 1.5 times the CPU and twice the memory.
INSTANCE_CPU_CORES = 2 * 1.5
INSTANCE_MEMORY_GB = 4 * 2.0
INSTANCE_DISK_GB = 10
INSTANCE_NETWORK_MBPS = 100
GROWTH_USERS = {"Month 1": 10, "Month 3": 50, "Month 6": 100, "Month 12": 250, "Year 2": 500}
GROWTH_INSTANCES_MIN = 3
USERS_MAX = 10**9
PEAK_FACTOR_MAX = 1_000

TARGET_UTILIZATION = 0.7
MEASURED_MINUTES_MIN = 5
MEASURED_CLUSTER_METRICS = ("active_users", "total_instances")
MEASURED_POOL_METRICS = ("busy_slots", "slots", "total_instances", "cpu_cores_used", "memory_bytes")

Usage = Mapping[str, Mapping[int, float]]
"""The history of one subject, by metric and minute."""


def assess(values: Mapping[str, float]) -> GetCapacityResponse:
    """Compare a subject's current values with the thresholds."""
    indicators = []
    for metric, (title, thresholds) in INDICATORS.items():
        if metric in ALTERNATIVES and values.get(ALTERNATIVES[metric][0], 0) > values.get(metric, 0):
            metric, title = ALTERNATIVES[metric]
        results = [parse(f"{metric} > {threshold}").evaluate(values) for threshold in thresholds]
        level = LEVELS[0 if None in results else 1 + results.count(True)]
        if metric == "tasks_throttled" and parse(PROVIDER_UNAVAILABLE).evaluate(values):
            level = max(level, "critical", key=LEVELS.index)  # However few they are, none of them gets through.
        unit, value = METRICS[metric].unit, values.get(metric)
        indicators.append(
            CapacityIndicator(metric=metric, title=title, unit=unit, value=value, level=level, thresholds=thresholds)
        )
    return GetCapacityResponse(indicators=indicators, level=max((each.level for each in indicators), key=LEVELS.index))


def plan(users: int, peak_factor: float = PEAK_FACTOR, instances_min: int = 0) -> CapacityPlan:
    """Return the resources that the model requires for concurrent users. Raises InvalidRequest."""
    if not 0 <= users <= USERS_MAX:
        raise InvalidRequest(f"invalid number of users {users}; use 0 to {USERS_MAX}")
    if not 1 <= peak_factor <= PEAK_FACTOR_MAX:
        raise InvalidRequest(f"invalid peak factor {peak_factor:g}; use 1 to {PEAK_FACTOR_MAX}")
    instances = max(instances_min, _ceil(_ceil(users / USERS_PER_INSTANCE) * peak_factor))
    return CapacityPlan(
        users=users,
        instances=instances,
        cpu_cores=instances * INSTANCE_CPU_CORES,
        memory_gb=instances * INSTANCE_MEMORY_GB,
        disk_gb=instances * INSTANCE_DISK_GB,
        network_mbps=instances * INSTANCE_NETWORK_MBPS,
    )


def scope_note(users: int, peak_factor: float) -> str:
    """Say which agents the planning model is for, and what the others need for the same load."""
    workers = max(1, _ceil(users * peak_factor / STREAMS_PER_WORKER))
    return (
        f"An agent that mostly waits for a model needs about {workers:,} two-core worker{'' if workers == 1 else 's'} "
        f"for {users:,} concurrent users, and one to spare: the benchmarks measured {STREAMS_PER_WORKER} streaming "
        f"replies on each. The figures for heavy agents, such as those that each drive a browser, are not measured. "
        f"They assume {USERS_PER_INSTANCE} users per instance."
    )


def growth(peak_factor: float = 1.0) -> list[CapacityPlan]:
    """Return the plans for the first two years. Raises InvalidRequest."""
    plans = [plan(users, peak_factor, GROWTH_INSTANCES_MIN) for users in GROWTH_USERS.values()]
    for each, timeline in zip(plans, GROWTH_USERS, strict=True):
        each.timeline = timeline
    return plans


def plan_from_usage(users: int, peak_factor: float, cluster: Usage, pools: Sequence[Usage]) -> CapacityPlan | None:
    """Extrapolate the use per active user linearly, at 70% utilization. Return None without enough history.

    Disk space and bandwidth are measured only per host, so they are left unset.
    """
    minutes = [at_ms for at_ms, count in cluster["active_users"].items() if count]
    if len(minutes) < MEASURED_MINUTES_MIN:
        return None

    def mean(usage: Usage, metric: str) -> float:
        return sum(usage[metric].get(at_ms, 0) for at_ms in minutes) / len(minutes)

    def total(metric: str) -> float:
        return sum(mean(pool, metric) for pool in pools)

    pools = [pool for pool in pools if mean(pool, "slots")]
    if not total("total_instances") or not total("memory_bytes"):
        return None
    scale = users * peak_factor / mean(cluster, "active_users") / TARGET_UTILIZATION
    # Sums over pools count an instance once for each pool that it serves.
    distinct = mean(cluster, "total_instances") / total("total_instances")
    needed = [scale * mean(pool, "total_instances") * mean(pool, "busy_slots") / mean(pool, "slots") for pool in pools]
    instances = max(1, _ceil(max(*needed, distinct * sum(map(_ceil, needed)))))
    return CapacityPlan(
        users=users,
        instances=instances,
        cpu_cores=round(scale * distinct * total("cpu_cores_used"), 2),
        memory_gb=round(instances * total("memory_bytes") / total("total_instances") / TARGET_UTILIZATION / 2**30, 2),
    )


def _ceil(value: float) -> int:
    """Round up, ignoring floating-point error: 50 * 1.1 is 55.00000000000001."""
    return math.ceil(round(value, 6))
