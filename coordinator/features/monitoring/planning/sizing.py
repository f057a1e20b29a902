"""Compute how many workers keep a multiple of the peak's load at the target utilization. Pure.

Each share of utilization is a line through the quiet samples and the peak, so what an idle worker uses is not charged
to the turns. Medians keep a deployment or a starting instance out of the cost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median
from typing import NamedTuple

from coordinator.features.monitoring.capacity import round_up
from coordinator.features.monitoring.planning.peak import Peak, Usage, Values

TARGET_PERCENT = 70.0
"""For the shard workers, and for a pool without a scaling table."""
QUIET_SHARE = 0.25
"""A worker is quiet with up to this share of the turns that it had at the peak."""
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


class PoolNeed(NamedTuple):
    """One pool at the peak, and with the planned load."""

    pool: str
    cost: Cost
    """Of the resource that runs out first."""
    cores: float
    instances_at_peak: float
    turns_at_peak: float
    instances: float


class Sizing(NamedTuple):
    """What the planned load needs."""

    instances: int
    pools: Sequence[PoolNeed]
    """The largest first."""
    users_at_peak: float
    further_shard_workers: int


def size_for(users: float, peak: Peak, *, target_percents: Mapping[str, float]) -> Sizing | None:
    """Return what `users` need if they behave as those of the peak, or None if that was too light to measure.

    `target_percents` has the utilization that the autoscaler keeps in each pool that it scales.
    """
    cluster = peak.cluster
    # Tasks without a user count as one user each.
    users_at_peak = _median(cluster.peak, "active_users") or _median(cluster.peak, "busy_slots")
    pools = [
        _size_pool(
            name,
            usage,
            users=users,
            users_at_peak=users_at_peak,
            target_percent=target_percents.get(name, TARGET_PERCENT),
        )
        for name, usage in peak.pools.items()
        if all(_median(usage.peak, metric) for metric in ("busy_slots", "total_instances", "slot_utilization"))
    ]
    if not any(each.cost.turns_percent >= MEASURABLE_PERCENT for each in pools):
        return None
    pools.sort(key=lambda each: -each.instances)

    # A sum over pools counts an instance once for each pool that it serves.
    counted = sum(_median(usage.peak, "total_instances") for usage in peak.pools.values())
    distinct_share = min(1, _median(cluster.peak, "total_instances") / counted)
    separate = distinct_share * sum(round_up(each.instances) for each in pools)

    shard_workers = _median(cluster.peak, "shard_workers")
    shard_cost = _cost(
        "event loops", cluster, metric="shard_loop_utilization", count="shard_workers", target_percent=TARGET_PERCENT
    )
    shard_workers_needed = shard_workers * shard_cost.share_of_target * users / users_at_peak
    return Sizing(
        instances=round_up(max(1, pools[0].instances, separate)),
        pools=pools,
        users_at_peak=users_at_peak,
        further_shard_workers=max(0, round_up(shard_workers_needed - shard_workers)),
    )


def _size_pool(name: str, usage: Usage, *, users: float, users_at_peak: float, target_percent: float) -> PoolNeed:
    slots_percent = _median(usage.peak, "slot_utilization")
    cost_of = partial(_cost, usage=usage, count="total_instances", target_percent=target_percent)
    costs = [
        Cost("slots", idle_percent=0, turns_percent=slots_percent, target_percent=target_percent),
        cost_of("event loops", metric="loop_utilization"),
    ]
    if _median(usage.peak, "memory_utilization") >= MEMORY_PERCENT_MIN:
        costs.append(cost_of("memory", metric="memory_utilization"))
    cost = max(costs, key=lambda each: each.share_of_target)

    instances = _median(usage.peak, "total_instances")
    running = _median(usage.peak, "busy_slots")
    # Queued and refused turns needed room too. A backlog beyond one for each user need not run at once.
    wanted = max(running, min(_median(usage.peak, "demand"), users_at_peak))
    growth = (wanted / running) * (users / users_at_peak)
    return PoolNeed(
        pool=name,
        cost=cost,
        cores=_median(usage.peak, "cpu_cores"),
        instances_at_peak=instances,
        turns_at_peak=running,
        instances=instances * cost.share_of_target * growth,
    )


def _cost(resource: str, usage: Usage, *, metric: str, count: str, target_percent: float) -> Cost:
    """Divide `metric`, which is a mean over as many workers as the metric `count` says."""

    def turns(values: Values) -> float:
        return values["busy_slots"] / max(1, values[count])

    peak_percent = _median(usage.peak, metric)
    peak_turns = median(map(turns, usage.peak))
    intercepts = []
    for values in usage.day:
        if values[metric] and turns(values) <= QUIET_SHARE * peak_turns:
            slope = (peak_percent - values[metric]) / (peak_turns - turns(values))
            intercepts.append(peak_percent - slope * peak_turns)
    # The lower quartile, because a worker that is starting is busy without turns.
    idle_percent = sorted(intercepts)[len(intercepts) // 4] if intercepts else 0
    idle_percent = max(0, min(idle_percent, peak_percent))
    return Cost(
        resource,
        idle_percent=min(idle_percent, IDLE_SHARE_MAX * target_percent),
        turns_percent=peak_percent - idle_percent,
        target_percent=target_percent,
    )


def _median(samples: Sequence[Values], metric: str) -> float:
    return median(values[metric] for values in samples) if samples else 0
