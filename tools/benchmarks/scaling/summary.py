"""Compute the results of a rise. Pure. Utilization and the need come from the cgroups, and not from our metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scaling.limited_pool import INSTANCE_CORES, POOL
from tools.benchmarks.scaling.loads import Outcome
from tools.benchmarks.scaling.rise import Recording, Request, Sample

SETTLING_S = 120.0
"""Two scale-out cooldowns. The time is fixed, so a pool that has not settled by then shows it in the results."""
STEADY_S = 300.0
QUICK_S = 80.0
ENOUGH_PERCENT = 90.0
"""Instances are enough if the load would use at most this much of their quota."""


def report(emit: Emit, load: str, recording: Recording) -> None:
    """Emit the results of the rise and, if the run was long enough, those of the steady state."""
    params = {"load": load}
    samples = recording.samples
    has_steady_state = recording.duration_s >= SETTLING_S + STEADY_S
    settled = [each for each in samples if each.at_s >= SETTLING_S]
    # Before the steady state, the CPU time includes the starts of instances.
    cpu_s_each = _cpu_s_per_request(settled, recording.requests) if has_steady_state else recording.quiet_cpu_s_each

    full_instances = recording.requests_per_s * cpu_s_each / INSTANCE_CORES
    enough = math.ceil(100 * full_instances / ENOUGH_PERCENT)
    enough_s = next((each.at_s for each in samples if each.serving >= enough), math.inf)
    started_s = next((each.at_s for each in samples if each.instances > samples[0].instances), math.inf)
    emit(OURS, "instances_needed", 100 * full_instances / POOL.target_percent, "instances", params)
    emit(OURS, "instances_max", max(each.instances for each in samples), "instances", params)
    emit(OURS, "scale_out_s", started_s, "s", params)
    emit(OURS, "enough_instances_s", enough_s, "s", params)

    rising = [each for each in recording.requests if each.due_s < SETTLING_S]
    emit(OURS, "not_in_time_percent", _not_in_time_percent(rising), "%", {**params, "during": "rise"})
    emit(OURS, "failed", sum(each.outcome is Outcome.FAILED for each in recording.requests), "requests", params)
    emit(OURS, "alerts_firing", max(each.alerts_firing for each in samples), "alerts", params)
    if not has_steady_state:
        return

    steady = [each for each in recording.requests if each.due_s >= SETTLING_S]
    emit(OURS, "not_in_time_percent", _not_in_time_percent(steady), "%", {**params, "during": "steady state"})
    emit(OURS, "steady_utilization_percent", _utilization_percent(settled), "%", params)
    emit(OURS, "instances_planned", recording.planned_instances, "instances", params)


def _cpu_s_per_request(samples: Sequence[Sample], requests: Sequence[Request]) -> float:
    """Divide by the requests that were served meanwhile, so that neither refusals nor a backlog change the need."""
    first = samples[0]
    last = samples[-1]
    served = [each for each in requests if each.outcome in (Outcome.IN_TIME, Outcome.LATE)]
    count = sum(first.at_s < each.ended_s <= last.at_s for each in served)
    return (last.cpu_s - first.cpu_s) / max(1, count)


def _utilization_percent(samples: Sequence[Sample]) -> float:
    instance_s = sum(before.instances * (after.at_s - before.at_s) for before, after in pairwise(samples))
    return 100 * (samples[-1].cpu_s - samples[0].cpu_s) / (instance_s * INSTANCE_CORES)


def _not_in_time_percent(requests: Sequence[Request]) -> float:
    return 100 * sum(each.outcome is not Outcome.IN_TIME for each in requests) / len(requests)
