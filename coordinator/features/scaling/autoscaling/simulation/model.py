"""A fluid model of a pool under a recorded load.

Each value of the trace holds until the next. Work that finds no slot joins a backlog and is served later. An instance
is paid for from its launch and serves after the start-up delay. During a gap in the trace, the last load continues and
the policy gets no metrics. Random queueing within a step and the time to drain an instance are not modelled.
"""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.features.monitoring.expression import parse
from coordinator.features.scaling.autoscaling.autoscaler import ScalingInputs
from coordinator.features.scaling.autoscaling.limits import Fleet
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings, ScalingRule
from coordinator.features.scaling.autoscaling.simulation.policies import ScalingPolicy
from coordinator.features.scaling.autoscaling.simulation.trace import Trace
from coordinator.features.tasks.model import CLASSES, DEFAULT_PRIORITY

STEP_S = 5.0
BAND_PERCENT = (60, 80)
POINTS_MAX = 4_000
_EPOCH_MS = 1_700_000_000_000
"""Virtual Unix time at the start. A trace's own times may start at 0, which cooldowns read as "never"."""


@dataclass(frozen=True, slots=True)
class Workload:
    """The properties of the simulated instances and tasks."""

    slots: int = 10
    startup_s: float = 30.0
    service_s: float = 2.0
    cpu_percent_full: float = 100.0
    """CPU utilization of an instance whose slots are all busy."""
    sla_s: float = CLASSES[DEFAULT_PRIORITY].sla_s


class Point(NamedTuple):
    """One point of the chart."""

    time_s: float
    instances: int
    utilization_percent: float
    backlog: float
    """The most tasks that waited since the previous point."""


@dataclass(frozen=True, slots=True)
class PolicyScore:
    """How one policy performed."""

    instance_hours: float
    in_band_share: float
    """Share of the time with utilization within BAND_PERCENT."""
    overloaded_share: float
    """Share of the time with a backlog."""
    sla_share: float
    """Share of the tasks that start within the SLA, in order of arrival."""
    backlog_max: float
    instances_max: int
    changes: int
    points: Sequence[Point]


def simulate_policy(
    trace: Trace,
    policy: ScalingPolicy,
    settings: PoolScalingSettings,
    workload: Workload,
    forecasts: Sequence[float | None] = (),
) -> PolicyScore:
    """Run a policy over a trace, starting at the right size for its first value.

    Args:
        forecasts: The forecast that is available during each step of the trace, if any.
    """
    step_s = min(STEP_S, trace.step_s)
    steps = round(trace.duration_s / step_s)
    stride = math.ceil(steps / POINTS_MAX)
    load = next(value for value in trace.values if not math.isnan(value))
    needed = math.ceil(load / workload.slots / (settings.target_percent / 100))
    size = largest = max(1, settings.instances_min, min(settings.instances_max, needed))
    starting: deque[float] = deque()  # When each new instance becomes ready.
    backlog = backlog_peak = 0.0  # In tasks.
    paid = in_band = overloaded = changes = 0
    points: list[Point] = []
    arrived, started = array("d", [0]), array("d", [0])  # Tasks until the start of each step.
    for step in range(steps):
        now_s = step * step_s
        while starting and starting[0] <= now_s:
            starting.popleft()
        index = int(now_s / trace.step_s)
        if has_data := not math.isnan(trace.values[index]):
            load = trace.values[index]
        ready = size - len(starting)
        slots = ready * workload.slots
        offered = load + backlog * workload.service_s / step_s
        busy = min(offered, slots)
        backlog = (offered - busy) * step_s / workload.service_s
        utilization = 100 * busy / slots if slots else 0.0

        arrived.append(arrived[-1] + load * step_s / workload.service_s)
        started.append(arrived[-1] - backlog)
        paid += size
        in_band += BAND_PERCENT[0] <= utilization <= BAND_PERCENT[1]
        overloaded += backlog > 0
        backlog_peak = max(backlog_peak, backlog)
        if step % stride == 0 or step == steps - 1:
            points.append(Point(now_s, size, utilization, backlog_peak))
            backlog_peak = 0.0

        now_s += step_s  # A policy learns about a step only after it.
        metrics = _metrics(workload, ready, load, busy, backlog) if has_data else {}
        fleet = Fleet(ready, slots_each=workload.slots, startup_s=workload.startup_s)
        forecast = forecasts[index] if forecasts else None
        wanted = policy.size(size, ScalingInputs(now_s, _EPOCH_MS + round(now_s * 1_000), metrics, fleet, forecast))
        if wanted != size:
            starting.extend([now_s + workload.startup_s] * (wanted - size))
            for _ in range(min(len(starting), size - wanted)):
                starting.pop()
            size, largest, changes = wanted, max(largest, wanted), changes + 1
    backlog_max = max(point.backlog for point in points)
    shares = in_band / steps, overloaded / steps, _sla_share(arrived, started, workload.sla_s / step_s)
    return PolicyScore(paid * step_s / 3_600, *shares, backlog_max, largest, changes, points)


def _sla_share(arrived: Sequence[float], started: Sequence[float], sla_steps: float) -> float:
    """Return the share of tasks that start in time, from cumulative counts. Those that never start are late."""
    whole, fraction = int(sla_steps), sla_steps % 1
    last, late = len(arrived) - 1, 0.0

    def excess(step: int) -> float:
        """Return how many of the tasks that arrived until a step still wait one SLA later."""
        low, high = started[min(last, step + whole)], started[min(last, step + whole + 1)]
        return arrived[step] - low - fraction * (high - low)

    for step in range(last):
        if arrived[step] > started[step] or arrived[step + 1] > started[step + 1]:
            low, high = sorted((excess(step), excess(step + 1)))
            if high > 0:
                late += (arrived[step + 1] - arrived[step]) * (1 if low >= 0 else high / (high - low))
    return 1 - late / arrived[last] if arrived[last] else 1.0


def missing_metrics(rule: ScalingRule) -> list[str]:
    """Return the metrics that a rule uses and the simulation does not model."""
    modelled = _metrics(Workload(), ready=1, load=0, busy=0, backlog=0)
    return [name for name in parse(rule.when, "pool").metrics if name not in modelled]


def _metrics(workload: Workload, ready: int, load: float, busy: float, backlog: float) -> dict[str, float]:
    slots = ready * workload.slots
    metrics = {
        "slots": slots,
        "busy_slots": busy,
        "queue_depth": backlog,
        "demand": busy + backlog,
        "request_rate": load / workload.service_s,
        "service_time": workload.service_s * 1_000,
        "tasks_completed": 60 * busy / workload.service_s,
        "sla_time": workload.sla_s * 1_000,
        "healthy_instances": ready,
        "total_instances": ready,
    }
    if slots:
        metrics["slot_utilization"] = 100 * busy / slots
        metrics["cpu_percent"] = workload.cpu_percent_full * busy / slots
        metrics["wait_time"] = backlog * workload.service_s * 1_000 / slots
    return metrics
