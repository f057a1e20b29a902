"""Simulate a trace under target tracking, the threshold rules and the Kubernetes HPA formula."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.simulation.forecasts import simulate_forecasts
from coordinator.fleet.scaling.autoscaling.simulation.model import DEFAULT_TASKS_EACH, Workload, simulate_policy
from coordinator.fleet.scaling.autoscaling.simulation.policies import POLICIES, HpaPolicy, make_policy
from coordinator.fleet.scaling.autoscaling.simulation.score import PolicyScore
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace
from tools.benchmarks.result import OURS, Emit, Params

PEAK_INSTANCES = 70
SETTINGS = PoolScalingSettings()
ELASTIC = Workload()
NAMED_SLOTS = Workload(slots=DEFAULT_TASKS_EACH)
"""The same number of tasks fills an instance in both, so they differ only in what the policies are told."""


def compare(emit: Emit, trace: Trace, trace_name: str) -> None:
    """Simulate both kinds of pool."""
    trace = trace.scaled_to(PEAK_INSTANCES * DEFAULT_TASKS_EACH)
    forecasts = simulate_forecasts(trace, SETTINGS)
    _compare_on(emit, trace, workload=ELASTIC, forecasts=forecasts, params={"trace": trace_name, "pool": "elastic"})
    _compare_on(emit, trace, workload=NAMED_SLOTS, forecasts=forecasts, params={"trace": trace_name})


def _compare_on(
    emit: Emit, trace: Trace, *, workload: Workload, forecasts: Sequence[float | None], params: Params
) -> None:
    """Report each policy at its defaults, and HPA again with its target tuned to our cost."""
    outcomes = {
        name: simulate_policy(trace, make_policy(name, SETTINGS), SETTINGS, workload, forecasts) for name in POLICIES
    }
    outcomes[OURS] = outcomes.pop("tracking")
    outcomes["hpa_equal_cost"] = _hpa_at_cost(
        trace, workload=workload, default=outcomes["hpa"], instance_hours=outcomes[OURS].instance_hours
    )
    for system, outcome in outcomes.items():
        emit(system, "in_band_share", outcome.in_band_share, "share", params)
        emit(system, "overloaded_share", outcome.overloaded_share, "share", params)
        emit(system, "sla_share", outcome.sla_share, "share", params)
        emit(system, "instance_hours", outcome.instance_hours, "h", params)
        emit(system, "size_changes", outcome.changes, "count", params)


def _hpa_at_cost(trace: Trace, *, workload: Workload, default: PolicyScore, instance_hours: float) -> PolicyScore:
    """Return the closest of a few HPA runs. Cost is roughly inversely proportional to the target."""
    settings, runs = SETTINGS, [default]
    while len(runs) < 6 and abs((ratio := runs[-1].instance_hours / instance_hours) - 1) > 0.002:
        settings = replace(settings, target_percent=settings.target_percent * ratio)
        runs.append(simulate_policy(trace, HpaPolicy(settings), settings, workload))
    return min(runs, key=lambda run: abs(run.instance_hours - instance_hours))
