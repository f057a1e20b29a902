"""Compute the results of a rise. Pure. Utilization and the need come from the cgroups, and not from our metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scaling.limited_pool import POOL
from tools.benchmarks.scaling.loads import Outcome
from tools.benchmarks.scaling.rise import Recording, Request, Sample


class Period(NamedTuple):
    """A part of a run, in seconds since the rise."""

    name: str
    start_s: float
    end_s: float

    def includes(self, at_s: float) -> bool:
        """Return whether a time is in the period."""
        return self.start_s <= at_s < self.end_s


# The times are fixed, so a pool that takes longer shows it in the results.
RISING = Period("rise", 0, 2 * POOL.scale_out_cooldown_s)
STEADY = Period("steady state", RISING.end_s, RISING.end_s + POOL.scale_in_cooldown_s)
"""The load is steady, but the pool may not yet give back what the rise has added."""
SETTLED = Period("settled", STEADY.end_s, STEADY.end_s + 300)
QUICK_S = 80.0
ENOUGH_PERCENT = 90.0
"""Instances are enough if the load would use at most this much of their quota."""


def report(emit: Emit, scenario: str, recording: Recording) -> None:
    """Emit the results of one of RISES and, if the run was long enough, those of the periods after it."""
    params = {"load": scenario}
    instance_cores = recording.instance_cores
    samples = recording.samples
    has_settled = recording.duration_s > SETTLED.start_s
    steady = [each for each in samples if STEADY.includes(each.at_s)]
    settled = [each for each in samples if SETTLED.includes(each.at_s)]
    # During the rise, the CPU time includes the starts of instances.
    cpu_s_each = _cpu_s_per_request(settled, recording.requests) if has_settled else recording.quiet_cpu_s_each

    full_instances = recording.requests_per_s * cpu_s_each / instance_cores
    enough = math.ceil(100 * full_instances / ENOUGH_PERCENT)
    enough_s = next((each.at_s for each in samples if each.serving >= enough), math.inf)
    started_s = next((each.at_s for each in samples if each.instances > samples[0].instances), math.inf)
    emit(OURS, "instances_needed", 100 * full_instances / POOL.target_percent, "instances", params)
    emit(OURS, "instances_max", max(each.instances for each in samples), "instances", params)
    emit(OURS, "scale_out_s", started_s, "s", params)
    emit(OURS, "enough_instances_s", enough_s, "s", params)
    emit(OURS, "failed", sum(each.outcome is Outcome.FAILED for each in recording.requests), "requests", params)
    emit(OURS, "alerts_firing", max(each.alerts_firing for each in samples), "alerts", params)

    periods = [RISING, STEADY, SETTLED] if has_settled else [RISING]
    for period in periods:
        requests = [each for each in recording.requests if period.includes(each.due_s)]
        emit(OURS, "not_in_time_percent", _not_in_time_percent(requests), "%", {**params, "during": period.name})
    if has_settled:
        emit(OURS, "steady_utilization_percent", _utilization_percent(steady, instance_cores), "%", params)
        emit(OURS, "settled_utilization_percent", _utilization_percent(settled, instance_cores), "%", params)
        emit(OURS, "instances_planned", recording.planned_instances, "instances", params)


def _cpu_s_per_request(samples: Sequence[Sample], requests: Sequence[Request]) -> float:
    """Divide by the requests that were served meanwhile, so that neither refusals nor a backlog change the need."""
    first = samples[0]
    last = samples[-1]
    served = [each for each in requests if each.outcome in (Outcome.IN_TIME, Outcome.LATE)]
    count = sum(first.at_s < each.ended_s <= last.at_s for each in served)
    return (last.cpu_s - first.cpu_s) / max(1, count)


def _utilization_percent(samples: Sequence[Sample], instance_cores: float) -> float:
    instance_s = sum(before.instances * (after.at_s - before.at_s) for before, after in pairwise(samples))
    return 100 * (samples[-1].cpu_s - samples[0].cpu_s) / (instance_s * instance_cores)


def _not_in_time_percent(requests: Sequence[Request]) -> float:
    return 100 * sum(each.outcome is not Outcome.IN_TIME for each in requests) / len(requests)
