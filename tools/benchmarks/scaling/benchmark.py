"""Autoscaling: `tools/bench scaling` measures real processes, and `--trace FILE` adds a simulation and forecasts."""

from __future__ import annotations

import sys
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.scaling.autoscaling.simulation.trace import read_trace
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scaling import forecast, policies, reaction
from tools.benchmarks.scaling.leader_cost import measure_leader_cost


def run(emit: Emit) -> None:
    """Measure the reaction to a load step, and the leader's cost of watching a large fleet."""
    emit(OURS, "reaction_s", reaction.measure_reaction_s(), "s", {"provisioner": "local"})
    fleet = {"instances": 1_000, "rules": 50}
    cost = measure_leader_cost(instances=fleet["instances"], rules=fleet["rules"])
    emit(OURS, "leader_cpu_percent", cost.cpu_percent, "% of a core", fleet)
    emit(OURS, "leader_memory_mib", cost.memory_mib, "MiB", fleet)


def run_trace(emit: Emit, path: Path) -> None:
    """Compare policies and forecasts on a trace, then run the other measurements."""
    try:
        trace = read_trace(path)
    except InvalidRequest as error:
        sys.exit(f"tools/bench: {error}")
    policies.compare(emit, trace, path.stem)
    for result in forecast.measure(trace.values, trace.step_s, path.stem):
        emit(result.system, result.metric, result.value, result.unit, result.params)
    run(emit)
