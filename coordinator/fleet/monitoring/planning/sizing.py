"""Compute how many workers keep a multiple of the peak's load at the target utilization. Pure.

Each share of utilization is a line through the quiet samples and the peak, so what an idle worker uses is not charged
to the turns.

Each group of workers (measuring.py) is sized for the app, and the workers with shards for their own loops. A worker
that does both counts once.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from statistics import median
from typing import NamedTuple

from coordinator.core.machine.replica_count import copies_on
from coordinator.fleet.monitoring.capacity import round_up
from coordinator.fleet.monitoring.planning.layout import TARGET_PERCENT, Layout, cost_of_copies
from coordinator.fleet.monitoring.planning.peak import Peak, Usage, Values

SATURATED_PERCENT = 95
QUIET_SHARE = 0.25
"""A worker is quiet with up to this share of the turns that it had at the peak."""
QUIET_SAMPLES_MIN = 8
"""Fewer may all be of a start. Then the turns are charged with everything, which errs towards more workers."""
IDLE_SHARE_MAX = 0.7
"""A share of the target. Without this bound, no number of workers would do if each is near the target while idle."""
MEASURABLE_PERCENT = 10.0
"""The turns must have used this much of a worker. Less is mostly noise."""
MEMORY_PERCENT_MIN = 35.0
"""Below this, memory has mostly grown by imports and further handler processes, which more turns do not repeat."""


class Cost(NamedTuple):
    """What the peak's turns used of one resource on each worker."""

    resource: str
    idle_percent: float
    turns_percent: float
    target_percent: float

    @property
    def share_of_target(self) -> float:
        """The share that they used of what the target leaves for turns."""
        return self.turns_percent / (self.target_percent - self.idle_percent)


class GroupNeed(NamedTuple):
    """Workers that run the app: at the peak, and with the planned load."""

    pools: Sequence[str]
    cost: Cost
    """Of the resource that runs out first."""
    cores: float
    workers_at_peak: float
    was_full: bool
    load: float
    """How many workers the planned load fills to the target."""

    @property
    def workers(self) -> int:
        """How many to run."""
        return max(1, round_up(self.load))


class ShardNeed(NamedTuple):
    """The workers with shards: at the peak, and with the planned load."""

    cost: Cost
    workers_at_peak: float
    copies_at_peak: float
    workers: int
    copies: int
    added_cores: float
    """What the further copies take, over all workers."""


class Sizing(NamedTuple):
    """What the planned load needs."""

    workers: int
    """In all, including those with shards."""
    groups: Sequence[GroupNeed]
    shards: ShardNeed
    users_at_peak: float


def size_for(users: float, peak: Peak, layout: Layout) -> Sizing | None:
    """Return what `users` need if they behave as those of the peak, or None if that was too light to measure."""
    cluster = peak.cluster
    # Tasks without a user count as one user each.
    users_at_peak = cluster.at_peak("active_users") or cluster.at_peak("busy_slots")
    growth_of = partial(_growth, users=users, users_at_peak=users_at_peak)
    groups = [
        _size_group(usage, pools, growth=growth_of(pools.values()), layout=layout) for usage, pools in _groups(peak)
    ]
    shards = _size_shards(peak, growth=growth_of(peak.pools.values()), layout=layout)
    costs = [shards.cost, *(each.cost for each in groups)]
    if not groups or max(each.turns_percent for each in costs) < MEASURABLE_PERCENT:
        return None

    # A worker with shards can take the place of any worker whose pools it serves.
    hosted = [each for each in groups if layout.shard_pools.issuperset(each.pools)]
    separate = [each for each in groups if each not in hosted]
    if hosted:
        hosted[0] = _add_cores(hosted[0], shards.added_cores)
    together = max(shards.workers, sum(each.workers for each in hosted))
    return Sizing(
        workers=together + sum(each.workers for each in separate),
        groups=[*hosted, *separate],
        shards=shards,
        users_at_peak=users_at_peak,
    )


def _groups(peak: Peak) -> list[tuple[Usage, dict[str, Usage]]]:
    """Return the samples of each group, with those of the pools that it serves. The shared group is first."""
    pools = dict(sorted(peak.pools.items()))
    groups = [(usage, {name: usage}) for name, usage in pools.items() if usage.at_peak("plan_workers")]
    shared = {}
    for name, usage in pools.items():
        working = usage.at_peak("total_instances") - usage.at_peak("unhealthy_instances")
        if round(working - usage.at_peak("plan_workers")) > 0:
            shared[name] = usage
    if shared and peak.cluster.at_peak("plan_workers"):
        groups.insert(0, (peak.cluster, shared))
    return groups


def _growth(pools: Collection[Usage], *, users: float, users_at_peak: float) -> float:
    """Return the planned load of some pools, as a multiple of what they ran at the peak."""
    running = sum(each.at_peak("busy_slots") for each in pools)
    if not running:
        return 0
    demand = sum(each.at_peak("demand") for each in pools)
    # Queued and refused turns needed room too. A backlog beyond one for each user need not run at once.
    wanted = max(running, min(demand, users_at_peak))
    return (wanted / running) * (users / users_at_peak)


def _with_turns(pools: Mapping[str, Usage]) -> set[str]:
    return {name for name, usage in pools.items() if usage.at_peak("busy_slots")}


def _size_group(usage: Usage, pools: Mapping[str, Usage], *, growth: float, layout: Layout) -> GroupNeed:
    costs = [
        Cost(
            f"slots in pool {name}",
            idle_percent=0,
            turns_percent=pool.at_peak("slot_utilization"),
            target_percent=layout.target_percent([name]),
        )
        for name, pool in pools.items()
    ]
    active = _with_turns(pools)
    if active:
        cost_of = partial(_cost, usage=usage, count="total_instances", target_percent=layout.target_percent(active))
        costs.append(cost_of("event loops", metric="plan_loop_percent"))
        if usage.at_peak("plan_memory_percent") >= MEMORY_PERCENT_MIN:
            costs.append(cost_of("memory", metric="plan_memory_percent"))
    cost = max(costs, key=lambda each: each.share_of_target)
    workers = usage.at_peak("plan_workers")
    return GroupNeed(
        pools=list(pools),
        cost=cost,
        cores=usage.at_peak("plan_cores"),
        workers_at_peak=workers,
        was_full=usage.at_peak("loop_utilization") >= SATURATED_PERCENT,
        load=workers * cost.share_of_target * growth,
    )


def _add_cores(group: GroupNeed, cores: float) -> GroupNeed:
    """Make room for more work on a group's event loops, unless something else runs out first."""
    if group.cost.resource != "event loops":
        return group
    usable_cores = group.cores * (group.cost.target_percent - group.cost.idle_percent) / 100
    return group._replace(load=group.load + cores / usable_cores)


def _size_shards(peak: Peak, *, growth: float, layout: Layout) -> ShardNeed:
    usage = peak.cluster
    target_percent = min(TARGET_PERCENT, layout.target_percent(layout.shard_pools & _with_turns(peak.pools)))
    cost = _cost("event loop", usage, metric="plan_shard_percent", count="shard_workers", target_percent=target_percent)
    workers_at_peak = usage.at_peak("shard_workers")
    copies_at_peak = usage.at_peak("shard_copies")
    # The measured cost already includes the copies of that time.
    multiple = workers_at_peak * growth / cost_of_copies(copies_at_peak)
    # A light load is no reason to give up copies. Three machines are the fewest that survive a failure.
    workers_min = min(3, round(copies_at_peak)) if layout.settings.replicas_max else round(copies_at_peak)
    workers = max(workers_min, layout.shard_workers_for(multiple * cost.share_of_target))
    copies = copies_on(workers, layout.settings)
    added_cost = max(0, cost_of_copies(copies) - cost_of_copies(copies_at_peak))
    return ShardNeed(
        cost=cost,
        workers_at_peak=workers_at_peak,
        copies_at_peak=copies_at_peak,
        workers=workers,
        copies=copies,
        added_cores=multiple * added_cost * cost.turns_percent / 100,
    )


def _cost(resource: str, usage: Usage, *, metric: str, count: str, target_percent: float) -> Cost:
    """Divide `metric`, which is a mean over as many workers as the metric `count` says."""

    def turns(values: Values) -> float:
        return values["busy_slots"] / max(1, values[count])

    peak_percent = usage.at_peak(metric)
    peak_turns = median(map(turns, usage.peak))
    intercepts = []
    for values in usage.day:
        if values[metric] and turns(values) <= QUIET_SHARE * peak_turns:
            slope = (peak_percent - values[metric]) / (peak_turns - turns(values))
            intercepts.append(peak_percent - slope * peak_turns)
    # The lower quartile, because a worker that is starting is busy without turns.
    idle_percent = sorted(intercepts)[len(intercepts) // 4] if len(intercepts) >= QUIET_SAMPLES_MIN else 0
    idle_percent = max(0, min(idle_percent, peak_percent))
    return Cost(
        resource,
        idle_percent=min(idle_percent, IDLE_SHARE_MAX * target_percent),
        turns_percent=peak_percent - idle_percent,
        target_percent=target_percent,
    )
