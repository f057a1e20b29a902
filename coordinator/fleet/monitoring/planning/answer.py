"""Put a plan into words, for the command line and the dashboard alike. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.api.v1.metrics_pb2 import CapacityPlan, PlanCapacityResponse
from coordinator.core.machine.replica_count import copies_on
from coordinator.fleet.monitoring import capacity
from coordinator.fleet.monitoring.planning.layout import TARGET_PERCENT, Layout
from coordinator.fleet.monitoring.planning.peak import Peak
from coordinator.fleet.monitoring.planning.sizing import GroupNeed, ShardNeed, Sizing, size_for

STREAMS_PER_WORKER = 70
"""The replies to plan for on a two-core worker; see "How many machines" in tools/docs/scale/autoscaling.md."""
NOTABLE_WAIT_PERCENT = 10


def plan_capacity(
    users: int, peak_factor: float | None, peak: Peak | None, layout: Layout | None = None
) -> PlanCapacityResponse:
    """Return the plan for `users`: from the peak if it can be measured, or else from the benchmark.

    Raises:
        InvalidRequest: The number of users or the factor is out of range.
    """
    layout = layout or Layout()
    formula = capacity.plan(users, capacity.PEAK_FACTOR if peak_factor is None else peak_factor)
    response = PlanCapacityResponse(model=formula, growth=capacity.growth())
    planned_users = capacity.round_up(users * (peak_factor or 1))
    sizing = size_for(planned_users, peak, layout) if peak else None
    if peak and sizing:
        response.workers = sizing.workers
        response.shard_workers = sizing.shards.workers
        response.measured.CopyFrom(CapacityPlan(users=planned_users, instances=sizing.workers))
        response.basis = "\n".join(_describe(sizing, peak))
        cores = max(each.cores for each in sizing.groups)
    else:
        target_percent = layout.target_percent(layout.target_percents)
        streams = round(STREAMS_PER_WORKER * target_percent / TARGET_PERCENT)
        response.workers = layout.shard_workers_for(planned_users / streams)
        response.shard_workers = response.workers
        copies = copies_on(response.workers, layout.settings)
        response.basis = _describe_benchmark(streams=streams, target_percent=target_percent, copies=copies)
        cores = 2
    response.answer = (
        f"For {_count(planned_users, 'user')} at the peak, run {_count(response.workers, 'worker')} with "
        f"{_count(round(cores, 2), 'core')}, and one more if a worker may fail."
    )
    stateless = response.workers - response.shard_workers
    if stateless:
        response.answer += (
            f" Of these {response.workers:,}, {response.shard_workers:,} must hold shards, "
            f"and {stateless:,} can be stateless."
        )
    elif response.workers > 1:
        response.answer += " All of them hold shards."
    return response


def _describe_benchmark(*, streams: int, target_percent: float, copies: int) -> str:
    fewer = f" With {_copies(copies)} of each shard, a worker carries fewer." if copies > 1 else ""
    return (
        f"Your app has not been measured, so this assumes that every user is streaming a reply, and the benchmark's "
        f"{streams} replies on a single worker at {target_percent:.0f}% utilization.{fewer} To measure it, keep a "
        f"worker about half busy with typical turns for two minutes, and ask again."
    )


def _describe(sizing: Sizing, peak: Peak) -> Iterator[str]:
    """Yield paragraphs."""
    yield (
        f"Measured at the last day's peak: {_count(round(sizing.users_at_peak), 'active user')} kept "
        f"{_count(round(peak.cluster.at_peak('busy_slots')), 'turn')} running."
    )
    yield from map(_describe_group, sizing.groups)
    yield _describe_shards(sizing.shards)
    if sizing.workers < sizing.shards.workers + sum(each.workers for each in sizing.groups):
        yield "The workers with shards also run the app, so the total counts them once."

    wait_percent = peak.cluster.at_peak("core_wait_percent")
    if wait_percent >= NOTABLE_WAIT_PERCENT:
        yield (
            f"Warning: the hosts were short of CPU, and the workers waited for a core {wait_percent:.0f}% of the time. "
            f"The plan leaves that out, so each worker needs cores of its own. Other programs or workers on a host "
            f"also make turns cost more, so measure again without them."
        )
    costs = [sizing.shards.cost, *(each.cost for each in sizing.groups)]
    if any(each.was_full for each in sizing.groups):
        yield "The workers were full, which hides what the turns need. Add these, and then ask again."
    elif max(each.share_of_target for each in costs) < 0.5:
        yield "That load was light, and turns cost less on a busy worker, so fewer may do."


def _describe_group(group: GroupNeed) -> str:
    names = ", ".join(group.pools)
    title = f"Pools {names} together" if len(group.pools) > 1 else f"Pool {names} alone"
    return (
        f"{title}: {_count(group.workers, 'worker')} at {group.cost.target_percent:.0f}% utilization. "
        f"The turns used {group.cost.turns_percent:.0f}% of the {group.cost.resource} on "
        f"{_count(round(group.workers_at_peak), 'worker')} with {_count(round(group.cores, 2), 'core')}."
    )


def _describe_shards(shards: ShardNeed) -> str:
    return (
        f"Shards: {_count(shards.workers, 'worker')} at {shards.cost.target_percent:.0f}% utilization, with "
        f"{_copies(shards.copies)} of each shard. The turns used {shards.cost.turns_percent:.0f}% of the shards' event "
        f"loop on {_count(round(shards.workers_at_peak), 'worker')}, with {_copies(round(shards.copies_at_peak))}."
    )


def _copies(number: int) -> str:
    return "1 copy" if number == 1 else f"{number} copies"


def _count(number: float, noun: str) -> str:
    return f"{number:,.15g} {noun}{'' if number == 1 else 's'}"
