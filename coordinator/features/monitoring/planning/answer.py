"""Put a plan into words, for the command line and the dashboard alike. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from coordinator.api.v1.metrics_pb2 import CapacityPlan, PlanCapacityResponse
from coordinator.features.monitoring import capacity
from coordinator.features.monitoring.planning.peak import Peak
from coordinator.features.monitoring.planning.sizing import Sizing, size_for

STREAMS_PER_WORKER = 70
"""The replies to plan for on a two-core worker; see "How much one worker carries" in tools/docs/concepts/scaling.md."""
SATURATED_PERCENT = 95


def plan_capacity(
    users: int, peak_factor: float | None, peak: Peak | None, *, target_percents: Mapping[str, float] | None = None
) -> PlanCapacityResponse:
    """Return the plan for `users`: from the peak if it can be measured, or else from the benchmark.

    `target_percents` has the `target_percent` of each pool with a scaling table.

    Raises:
        InvalidRequest: The number of users or the factor is out of range.
    """
    formula = capacity.plan(users, capacity.PEAK_FACTOR if peak_factor is None else peak_factor)
    response = PlanCapacityResponse(model=formula, growth=capacity.growth())
    planned_users = capacity.round_up(users * (peak_factor or 1))
    sizing = size_for(planned_users, peak, target_percents=target_percents or {}) if peak else None
    if sizing:
        response.workers = sizing.instances
        response.measured.CopyFrom(CapacityPlan(users=planned_users, instances=sizing.instances))
        response.basis = _describe(sizing)
        cores = sizing.pools[0].cores
    else:
        response.workers = max(1, capacity.round_up(planned_users / STREAMS_PER_WORKER))
        response.basis = (
            f"Your app has not been measured, so this assumes that every user is streaming a reply, and the "
            f"benchmark's {STREAMS_PER_WORKER} replies on a worker. To measure it, keep a worker about half busy with "
            f"typical turns for two minutes, and ask again."
        )
        cores = 2
    response.answer = (
        f"For {_count(planned_users, 'user')} at the peak, run {_count(response.workers, 'worker')} with "
        f"{_count(round(cores, 2), 'core')}, and one more if a worker may fail."
    )
    return response


def _describe(sizing: Sizing) -> str:
    largest = sizing.pools[0]
    cost = largest.cost
    turns_each = largest.turns_at_peak / largest.instances_at_peak
    sentences = [
        f"Measured at the last day's peak: {_count(round(sizing.users_at_peak), 'active user')} kept "
        f"{_count(round(largest.turns_at_peak), 'turn')} running on "
        f"{_count(round(largest.instances_at_peak), 'worker')} of pool {largest.pool}.",
        f"The turns used {cost.turns_percent:.0f}% of each worker's {cost.resource}, so a worker holds "
        f"{_count(round(turns_each / cost.share_of_target), 'turn')} at {cost.target_percent:.0f}% utilization.",
    ]
    if len(sizing.pools) > 1:
        needs = ", ".join(f"{each.pool} {capacity.round_up(each.instances)}" for each in sizing.pools)
        sentences.append(f"Workers by pool: {needs}.")
    if sizing.further_shard_workers:
        sentences.append(f"You also need {_count(sizing.further_shard_workers, 'more worker')} with shards.")
    if cost.share_of_target < 0.5:
        sentences.append("That load was light, and turns cost less on a busy worker, so fewer may do.")
    elif cost.resource == "event loops" and cost.idle_percent + cost.turns_percent >= SATURATED_PERCENT:
        sentences.append("The workers were full, which hides what the turns need. Add these, and then ask again.")
    return " ".join(sentences)


def _count(number: float, noun: str) -> str:
    return f"{number:,.15g} {noun}{'' if number == 1 else 's'}"
