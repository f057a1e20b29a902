"""List the sizes that demand, rules and the forecast ask for. The autoscaler limits them and picks one."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingRule
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.deciding.inputs import FORECAST_HORIZON_S, ScalingInputs
from coordinator.fleet.scaling.autoscaling.deciding.limits import Bound
from coordinator.fleet.scaling.autoscaling.deciding.rules import RuleTimers
from coordinator.fleet.scaling.autoscaling.deciding.sizing import Sizer
from coordinator.fleet.scaling.autoscaling.measuring.demand import Demand
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import SHARD_LOOP_BUSY_PERCENT
from coordinator.fleet.scaling.autoscaling.model import Limit, PoolScale

TOLERANCE = 1.125
"""The factor by which mean demand may miss the target without a resize: 62% to 79% for a target of 70%."""
HEADROOM_TOLERANCE = 1.3
"""The factor by which the pool's slots may exceed those needed for bursts without a decrease.

It exceeds TOLERANCE, because a variance is a noisier estimate than a mean.
"""
BURST_TOLERANCE = 1.25
UNDERUSED_FACTOR = 60 / 70
"""A pool whose long mean is below this multiple of the target gives up an instance: 60% for a target of 70%."""
ONE_FEWER_TOLERANCE = 75 / 70
"""It does so if the others would stay within this multiple. That is below TOLERANCE, so that noise adds none back."""
PRESCALE_FACTOR = 1.3
"""The multiple of the current pool size that a forecast must exceed to start a scale-out."""
CPU_PERCENT_MAX = 70.0
"""A decrease must not push CPU utilization above this, or the scale_out rule would undo it."""
_CPU_RULE = "scale_out"


class Proposal(NamedTuple):
    """A number of instances that a scaling rule asks for, before limits are applied."""

    wanted: int
    rule: str
    reason: str
    ceilings: Sequence[Bound] = ()
    """Limits that apply only to this proposal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """A pool's settings, replicated state and measurements, from which one round's proposals are computed."""

    settings: PoolScalingSettings
    scale: PoolScale
    seen: ScalingInputs
    demand: Demand
    sizer: Sizer
    rules: RuleTimers

    @property
    def size(self) -> int:
        """The desired size before this round."""
        return self.scale.desired

    @property
    def slots(self) -> float:
        """The pool's total number of slots at its desired size."""
        return self.size * self.sizer.slots_each

    @property
    def forecast_slots(self) -> float:
        """The demand that the forecast expects; 0 without a forecast."""
        # A model rarely predicts exactly zero, and a fraction of a task must not keep an idle pool running.
        return self.sizer.slots_for_forecast(round(self.seen.forecast or 0))

    def is_too_small_for(self, slots: float) -> bool:
        """Return whether so many busy slots would exceed the target utilization."""
        return self.sizer.instances_for(slots) > self.size

    @property
    def is_underused(self) -> bool:
        """Whether the mean demand of a scale-in cooldown is below UNDERUSED_FACTOR times the target."""
        return not self.is_too_small_for(self.demand.long_mean / UNDERUSED_FACTOR)

    @property
    def size_for_long_mean(self) -> int:
        """The smallest size that carries the mean demand of a scale-in cooldown within ONE_FEWER_TOLERANCE."""
        return self.sizer.instances_for(self.demand.long_mean / ONE_FEWER_TOLERANCE)


def propose_increases(pool: Situation) -> Iterator[Proposal]:
    """Yield every request for more instances. Of two equal ones, the earlier wins."""
    if pool.demand.resident_size > pool.size:
        yield Proposal(pool.demand.resident_size, Cause.RESIDENTS, "resident programs wait for memory")

    if pool.size == 0:
        if pool.seen.metrics["queue_depth"]:
            wanted = pool.sizer.instances_for(pool.demand.current) if pool.settings.is_tracking else 1
            yield Proposal(wanted, Cause.ACTIVATION, "tasks are waiting and the pool is empty")
    elif pool.settings.is_tracking:
        tracked = _increase_for_utilization(pool) if pool.sizer.is_elastic else _increase_for_demand(pool)
        yield from (each for each in tracked if not _undoes_decrease_for_a_burst(pool, each))

    for rule in pool.rules.firing(pool.seen.now_s):
        if rule.change > 0:
            # Instances that are still starting already answer this condition.
            ceiling = Bound(pool.seen.fleet.ready + rule.change, Limit.STARTING)
            yield Proposal(pool.size + rule.change, rule.name, _describe_rule(rule), ceilings=[ceiling])

    yield from _increase_for_forecast(pool)


def propose_decreases(pool: Situation) -> Iterator[Proposal]:
    """Yield every request for fewer instances."""
    demand = pool.demand
    if demand.observed_s >= pool.settings.observation_s:
        if pool.settings.is_tracking:
            burst_slots = pool.sizer.with_headroom(demand.long_peak, demand)
            has_surplus = burst_slots * HEADROOM_TOLERANCE <= pool.slots
            if has_surplus and not pool.is_too_small_for(demand.peak * TOLERANCE):
                yield _track(pool, Cause.TRACKING, label="peak", slots=demand.peak, burst_slots=burst_slots)
            if _has_spare_instance(pool):
                reason = pool.sizer.describe("steady", demand.long_mean, pool.size)
                yield Proposal(pool.size - 1, Cause.TRACKING, reason)
        elif pool.size == 1 and pool.sizer.instances_for(demand.peak) == 0:
            yield Proposal(0, Cause.IDLE, "no recent tasks")

    for rule in pool.rules.firing(pool.seen.now_s):
        if rule.change < 0:
            # Only the absence of tasks may stop the last instance.
            yield Proposal(max(1, pool.size + rule.change), rule.name, _describe_rule(rule))


def find_floors(pool: Situation, held_rules: Collection[str]) -> Iterator[Bound]:
    """Yield lower bounds for a scale-in: the pool sizes below which a decrease would soon be undone.

    `held_rules` are the rules that may not add instances, because more would not help. They set no bound.
    """
    demand = pool.demand
    needed = pool.sizer.instances_for(max(demand.occupied, demand.peak))
    if _has_spare_instance(pool):
        needed = min(needed, pool.size - 1)
    yield Bound(needed, Limit.DEMAND)
    yield Bound(round(demand.resident_size_peak), Limit.RESIDENTS)

    if needed:  # What instances use without any tasks must not keep them running.
        if pool.sizer.is_elastic and pool.seen.around.shard_loop_percent >= SHARD_LOOP_BUSY_PERCENT:
            # Busy shard workers get few tasks, so they seem to have room for those of a stopped instance.
            yield Bound(pool.seen.fleet.unmanaged + needed, Limit.SHARD_WORKER)
        follows_cpu = _CPU_RULE in pool.rules.conditions and not pool.sizer.is_utilization_measured
        if follows_cpu and _CPU_RULE not in held_rules:
            total_cpu_percent = pool.seen.fleet.ready * pool.seen.metrics.get("cpu_percent", 0)
            yield Bound(math.ceil(total_cpu_percent / CPU_PERCENT_MAX), Limit.CPU)

    for name in pool.rules.true_scale_out_rules():
        if name not in held_rules:
            yield Bound(pool.size, f"rule {name}")

    yield Bound(pool.sizer.instances_for(pool.forecast_slots / TOLERANCE), Limit.FORECAST)
    # The forecast moves past a short peak before that peak arrives, so keep what it has added until then.
    kept_ms = (FORECAST_HORIZON_S + pool.settings.window_s) * 1_000
    for earlier in pool.scale.decisions_since(pool.seen.wall_ms - kept_ms):
        if earlier.rule == Cause.PREDICTIVE and earlier.after > earlier.before:
            yield Bound(earlier.after, Limit.FORECAST)


def _has_spare_instance(pool: Situation) -> bool:
    """Return whether a steady pool is underused only because its size was rounded up for a noisy peak."""
    demand = pool.demand
    fewer = pool.size - 1
    if not pool.settings.is_tracking or fewer < 1:
        return False
    others_suffice = pool.size_for_long_mean <= fewer and demand.occupied <= fewer * pool.sizer.slots_each
    # A falling load gets a larger decrease soon, which the cooldown of this one would delay.
    is_steady = demand.long_mean / TOLERANCE <= demand.stable <= demand.long_mean * TOLERANCE
    is_kept_for_bursts = pool.sizer.instances_for(demand.peak) < fewer
    return pool.is_underused and others_suffice and is_steady and not is_kept_for_bursts


def _undoes_decrease_for_a_burst(pool: Situation, increase: Proposal) -> bool:
    """Return whether an increase would bring back one instance for a burst that the pool can carry without it."""
    demand = pool.demand
    has_shrunk_last = pool.scale.scaled_in_ms > pool.scale.scaled_out_ms
    if not has_shrunk_last or increase.wanted > pool.size + 1:
        return False
    is_overloaded = demand.lasting > pool.slots or pool.is_too_small_for(demand.stable / BURST_TOLERANCE)
    # The long mean of an underused pool would take minutes to show a rise.
    has_right_size = pool.size_for_long_mean <= pool.size and not pool.is_underused
    return has_right_size and not is_overloaded


def _increase_for_demand(pool: Situation) -> Iterator[Proposal]:
    demand = pool.demand
    is_above_target = pool.is_too_small_for(demand.current)
    knows_burst = demand.observed_s >= pool.settings.burst_window_s
    knows_mean = demand.observed_s >= pool.settings.window_s
    burst_slots = pool.sizer.with_headroom(demand.stable, demand)

    if is_above_target and knows_burst and pool.is_too_small_for(demand.burst / BURST_TOLERANCE):
        # An average lags behind a step, and the cooldown allows no second try. So size for the latest sample.
        yield _track(pool, Cause.BURST, label="current", slots=demand.current, burst_slots=burst_slots)
    elif is_above_target and knows_mean and pool.is_too_small_for(demand.stable / TOLERANCE):
        yield _track(pool, Cause.TRACKING, label="mean", slots=demand.higher_mean, burst_slots=burst_slots)


def _increase_for_utilization(pool: Situation) -> Iterator[Proposal]:
    """Do for an elastic pool what `_increase_for_demand` does, with a demand that is measured and so is less exact."""
    demand = pool.demand
    if not pool.is_too_small_for(demand.current):
        return
    burst_slots = pool.sizer.with_headroom(demand.stable, demand)
    # A few seconds of random arrivals are easily a tenth off. Too few instances are corrected after one cooldown, but
    # too many only after five minutes. So these seconds need only fit into the tolerance.
    for_recent = _track(
        pool, Cause.TRACKING, label="current", slots=demand.burst, burst_slots=burst_slots, excess=TOLERANCE
    )
    knows_burst = demand.observed_s >= 2 * pool.settings.burst_window_s
    if knows_burst and pool.is_too_small_for(demand.lasting / BURST_TOLERANCE):
        yield for_recent._replace(rule=Cause.BURST)
        return

    # The measurements take ten seconds to show all of a step, and the cooldown allows no second try.
    is_rising = demand.current > demand.burst and pool.is_too_small_for(demand.current / BURST_TOLERANCE)
    if is_rising or demand.observed_s < pool.settings.window_s:
        return
    if pool.is_too_small_for(demand.stable / TOLERANCE):
        for_mean = _track(pool, Cause.TRACKING, label="mean", slots=demand.stable, burst_slots=burst_slots)
        yield max(for_mean, for_recent, key=lambda each: each.wanted)


def _increase_for_forecast(pool: Situation) -> Iterator[Proposal]:
    wanted = pool.sizer.instances_for(pool.forecast_slots)
    # The forecast follows busy slots, including those that only wait for a provider.
    if wanted <= pool.size or pool.demand.has_stalled_tasks:
        return
    recent = pool.scale.decisions_since(pool.seen.wall_ms - FORECAST_HORIZON_S * 1_000)
    was_cut_short = bool(recent) and recent[-1].rule == Cause.PREDICTIVE and recent[-1].limit == Limit.RATE
    if wanted > pool.size * PRESCALE_FACTOR or was_cut_short:
        reason = pool.sizer.describe("forecast", pool.forecast_slots, pool.size)
        yield Proposal(wanted, Cause.PREDICTIVE, reason)


def _track(
    pool: Situation, cause: Cause, *, label: str, slots: float, burst_slots: float, excess: float = 1.0
) -> Proposal:
    """Propose a size that runs `slots` at `excess` times the target utilization, and has `burst_slots` in all."""
    reason = pool.sizer.describe(label, slots, pool.size)
    size_for_target = pool.sizer.instances_for(slots / excess)
    size_for_bursts = math.ceil(burst_slots / pool.sizer.slots_each)
    if size_for_bursts > size_for_target:
        return Proposal(size_for_bursts, cause, f"{reason}; bursts need {math.ceil(burst_slots)} {pool.sizer.unit}")
    return Proposal(size_for_target, cause, reason)


def _describe_rule(rule: ScalingRule) -> str:
    return f"{rule.when} for {rule.for_s:g} s"
