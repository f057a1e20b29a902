"""Rate metrics against capacity thresholds, and size a cluster with a fixed users-per-instance formula. Pure.

The formula and the growth projection are rules of thumb, and use no measurements.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from coordinator.api.v1.metrics_pb2 import CapacityIndicator, CapacityPlan, GetCapacityResponse
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.provider import PROVIDER_UNAVAILABLE
from coordinator.common.metrics.registry import METRICS
from coordinator.common.model.errors import InvalidRequest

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
"""By metric in `INDICATORS`: the (metric, title) that is rated and displayed instead while its value is higher."""
FEW_FAILURES = "handler_error_rate == 0 and consecutive_failures < 3"
"""The metric condition under which the error rate's level is capped at "warning".

It holds if no handler has failed five attempts in a minute, or three tasks in a row.
"""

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
FORMULA_NOTE = (
    f"The rule of thumb assumes heavy agents with {USERS_PER_INSTANCE} users on an instance, and measures nothing."
)


def assess(values: Mapping[str, float]) -> GetCapacityResponse:
    """Return the level of each capacity indicator, and the worst one, from the metrics of a pool or the cluster."""
    indicators = []
    for metric, (title, thresholds) in INDICATORS.items():
        if metric in ALTERNATIVES and values.get(ALTERNATIVES[metric][0], 0) > values.get(metric, 0):
            metric, title = ALTERNATIVES[metric]
        results = [parse(f"{metric} > {threshold}").evaluate(values) for threshold in thresholds]
        level = LEVELS[0 if None in results else 1 + results.count(True)]
        if metric == "tasks_throttled" and parse(PROVIDER_UNAVAILABLE).evaluate(values):
            level = max(level, "critical", key=LEVELS.index)  # However few they are, none of them gets through.
        if metric == "error_rate" and parse(FEW_FAILURES).evaluate(values):
            level = min(level, "warning", key=LEVELS.index)  # On a quiet cluster, one bad input is a rate of 100%.
        unit, value = METRICS[metric].unit, values.get(metric)
        indicators.append(
            CapacityIndicator(metric=metric, title=title, unit=unit, value=value, level=level, thresholds=thresholds)
        )
    return GetCapacityResponse(indicators=indicators, level=max((each.level for each in indicators), key=LEVELS.index))


def plan(users: int, peak_factor: float = PEAK_FACTOR, instances_min: int = 0) -> CapacityPlan:
    """Return the instances and resources for `users` concurrent users. Raises InvalidRequest.

    The formula is one instance per `USERS_PER_INSTANCE` users, times `peak_factor`, and at least `instances_min`.
    """
    if not 0 <= users <= USERS_MAX:
        raise InvalidRequest(f"invalid number of users {users}; use 0 to {USERS_MAX}")
    if not 1 <= peak_factor <= PEAK_FACTOR_MAX:
        raise InvalidRequest(f"invalid peak factor {peak_factor:g}; use 1 to {PEAK_FACTOR_MAX}")
    instances = max(instances_min, round_up(round_up(users / USERS_PER_INSTANCE) * peak_factor))
    return CapacityPlan(
        users=users,
        instances=instances,
        cpu_cores=instances * INSTANCE_CPU_CORES,
        memory_gb=instances * INSTANCE_MEMORY_GB,
        disk_gb=instances * INSTANCE_DISK_GB,
        network_mbps=instances * INSTANCE_NETWORK_MBPS,
    )


def growth(peak_factor: float = 1.0) -> list[CapacityPlan]:
    """Return a capacity plan for each user count in the two-year projection `GROWTH_USERS`. Raises InvalidRequest."""
    plans = [plan(users, peak_factor, GROWTH_INSTANCES_MIN) for users in GROWTH_USERS.values()]
    for each, timeline in zip(plans, GROWTH_USERS, strict=True):
        each.timeline = timeline
    return plans


def round_up(value: float) -> int:
    """Round up, ignoring floating-point error: 50 * 1.1 is 55.00000000000001."""
    return math.ceil(round(value, 6))
