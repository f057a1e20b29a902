"""Autoscaling: `tools/bench scaling` measures real processes, and `--trace FILE` simulates and forecasts a trace."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.simulation.trace import read_trace
from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scaling import forecast, limited_pool, policies, reaction, rise, summary
from tools.benchmarks.scaling.leader_cost import measure_leader_cost

SCENARIOS = ("step", *rise.RISES)
TRACE_DAYS_MAX = 15
"""Each simulated day takes about eight seconds, and one of the public traces has 215."""


def run(emit: Emit, scenarios: Sequence[str] = SCENARIOS) -> None:
    """Take about 13 minutes for each rise."""
    _measure(emit, scenarios, duration_s=summary.SETTLED.end_s, repeats=Repeats())


def run_quick(emit: Emit, scenarios: Sequence[str] = SCENARIOS) -> None:
    """Show only the rise, in about two minutes for each."""
    _measure(emit, scenarios, duration_s=summary.QUICK_S, repeats=Repeats(0))


def measure_rise(emit: Emit, name: str, *, duration_s: float, repeats: Repeats) -> None:
    """Measure one of the rises. It needs root and cgroups."""
    for attempt in repeats.attempts(emit, OURS, {"load": name}):
        summary.report(attempt, name, rise.measure(rise.RISES[name], duration_s=duration_s))


def _measure(emit: Emit, scenarios: Sequence[str], *, duration_s: float, repeats: Repeats) -> None:
    for scenario in scenarios:
        if scenario == "step":
            _measure_step(emit)
        elif limited_pool.can_limit_cpu():
            measure_rise(emit, scenario, duration_s=duration_s, repeats=repeats)
        else:
            print(f"tools/bench: skipping the {scenario} scenario, which needs root and cgroups", file=sys.stderr)


def _measure_step(emit: Emit) -> None:
    """Measure the reaction to a load step, and the leader's cost of watching a large fleet."""
    emit(OURS, "reaction_s", reaction.measure_reaction_s(), "s", {"provisioner": "local"})
    fleet = {"instances": 1_000, "rules": 50}
    cost = measure_leader_cost(instances=fleet["instances"], rules=fleet["rules"])
    emit(OURS, "leader_cpu_percent", cost.cpu_percent, "% of a core", fleet)
    emit(OURS, "leader_memory_mib", cost.memory_mib, "MiB", fleet)


def run_trace(emit: Emit, path: Path) -> None:
    """Compare policies and forecasts on a trace."""
    try:
        trace = read_trace(path)
    except (ConfigError, InvalidRequest) as error:
        sys.exit(f"tools/bench: {error}")
    steps_max = int(TRACE_DAYS_MAX * DAY_S / trace.step_s)
    if len(trace.values) > steps_max:
        print(f"tools/bench: using the first {TRACE_DAYS_MAX} days of {path.name}", file=sys.stderr)
        trace = replace(trace, values=trace.values[:steps_max])
    policies.compare(emit, trace, path.stem)
    for result in forecast.measure(trace.values, trace.step_s, path.stem):
        emit(result.system, result.metric, result.value, result.unit, result.params)
