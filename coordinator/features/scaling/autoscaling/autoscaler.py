"""Decide one pool's size. Pure: the leader and the simulation run this same code.

Each round, the first step that applies decides:

1. A size outside the limits is corrected, even while paused or without data.
2. If every instance is unhealthy, all are replaced.
3. Without metrics, or while all running tasks hang, the size is held.
4. Of the rules that ask for more instances, the largest wins. A rule whose last instances did not help is held.
5. Of those that ask for fewer, the largest step wins. Demand, residents, CPU and the forecast can veto it.

In an elastic pool, an instance counts for as many slots as capacity.py has measured, and obstacles.py can veto step 4.

Cooldowns are in the replicated `PoolScale`. Averages and rule timers are local and restart after a failover or a gap in
the data, so a decrease always rests on a full period of observation.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from coordinator.features.monitoring.expression import Window, parse
from coordinator.features.scaling.autoscaling.capacity import CapacityMeter
from coordinator.features.scaling.autoscaling.demand import Demand, DemandTracker
from coordinator.features.scaling.autoscaling.limits import Bound, Fleet, limit_scale_in, limit_scale_out, minimum_size
from coordinator.features.scaling.autoscaling.model import Cause, Decision, Limit, PoolScale
from coordinator.features.scaling.autoscaling.obstacles import Obstacle, ObstacleFinder, Surroundings
from coordinator.features.scaling.autoscaling.scale_out_gain import WORK_METRICS
from coordinator.features.scaling.autoscaling.settings import (
    CPU_RULES,
    INDIRECT_RULES,
    PoolScalingSettings,
    ScalingRule,
)
from coordinator.features.scaling.autoscaling.trials import Trials

TOLERANCE = 1.125
"""Mean demand may differ from the target by this factor: 62% to 79% for a target of 70%."""
HEADROOM_TOLERANCE = 1.3
"""The same for the headroom. It is larger, because a variance is a noisier estimate than a mean."""
MEASURED_HEADROOM_FACTOR_MAX = 2.0
"""Unlike slots, a measured capacity stretches in a burst. So such a pool keeps at most this multiple of its demand."""
BURST_TOLERANCE = 1.25
PRESCALE_FACTOR = 1.3
"""A forecast acts when it needs more than this multiple of the current size."""
FORECAST_HORIZON_S = 900
CPU_PERCENT_MAX = 70.0
"""A decrease must not push CPU utilization above this, or the scale_out rule would undo it."""
DEFAULT_SLOTS = 10.0
"""Assumed slots per instance until one reports."""
GAP_S_MAX = 15.0
"""A longer gap in the data restarts all averages and timers. A shard's failover is shorter."""
HOLD_RECORDED_AFTER_S = 5.0
REPLACE_BACKOFF_S = 60
REPLACE_MEMORY_S = 3_600
"""The wait between emergency replacements doubles with each one in this period."""
RECORDED_METRICS = (
    *WORK_METRICS,
    "queue_depth",
    "slots",
    "sla_time",
    "utilization",
    "cpu_percent",
    "unhealthy_instances",
)
_USELESS_LIMITS = (Limit.NO_GAIN, Limit.MACHINE, Limit.SHARD_WORKER)
_ROUTINE_LIMITS = ("", Limit.MINIMUM, Limit.SCALE_OUT_COOLDOWN, Limit.SCALE_IN_COOLDOWN, Limit.SETTLING)


class ScalingInputs(NamedTuple):
    """The inputs of one round."""

    now_s: float
    """Monotonic time, for averages and timers."""
    wall_ms: int
    """Unix time, for cooldowns, which outlive the process."""
    metrics: Mapping[str, float]
    """The pool's current metrics. Those without data are absent."""
    fleet: Fleet
    forecast: float | None = None
    """Busy slots expected after FORECAST_HORIZON_S; None if there is no model or it is in shadow mode."""
    window: Window | None = None
    """The recent history of the metrics. Without it, conditions see only `metrics`."""
    around: Surroundings = Surroundings()


class _Proposal(NamedTuple):
    wanted: int
    rule: str
    reason: str
    ceilings: Sequence[Bound] = ()


class Autoscaler:
    """The decision logic for one pool. Call `decide` every few seconds, and commit what `should_record` accepts."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.obstacle: Obstacle | None = None
        """What would make another instance useless now."""
        self._settings = settings
        self._is_tracking = settings.policy == "tracking"
        self._observation_s = settings.observation_s
        self._rules = settings.active_rules()
        self._conditions = {rule.name: parse(rule.when, "pool") for rule in self._rules}
        self._indirect = {rule.name for rule in self._rules if self._is_tracking and rule in INDIRECT_RULES}
        self._backstops = {rule.name for rule in self._rules if rule in (*CPU_RULES, *INDIRECT_RULES)}
        """The rules that stand in for utilization while that is not measured."""
        self._capacity = CapacityMeter(settings)
        self._obstacles = ObstacleFinder(settings)
        self._true_since_s: dict[str, float] = {}
        self._tracker = DemandTracker(settings, 0.0)
        self._trials = Trials(settings, self._conditions)
        self._adding = {rule.name for rule in self._rules if rule.change > 0}
        self._sampled_s = -math.inf
        self._slots = DEFAULT_SLOTS
        """The tasks that fill one instance."""
        self._outcome = ("", "")
        """The rule and limit of the latest decision."""
        self._outcome_since_s = 0.0

    def decide(self, scale: PoolScale | None, seen: ScalingInputs) -> Decision:
        """Take a sample and return the decision for it. `scale` is None for a pool that has no state yet."""
        if scale:
            self._trials.follow(scale, seen.now_s)
        demand = self._sample(seen)
        proposal, bound = self._choose(scale, seen, demand)
        if (outcome := (proposal.rule, bound.limit)) != self._outcome:
            self._outcome, self._outcome_since_s = outcome, seen.now_s
        before, inputs = scale.desired if scale else bound.size, self._inputs(seen, demand, proposal.rule)
        return Decision(
            seen.wall_ms, before, bound.size, proposal.wanted, proposal.rule, proposal.reason, bound.limit, inputs
        )

    def should_record(self, scale: PoolScale | None, decision: Decision, now_s: float) -> bool:
        """Return whether to commit a decision.

        Every change is committed. A decision to keep the size is committed only once it has lasted for a while, and
        only if it has a new and unusual limit, or marks the start or end of missing data.
        """
        if scale is None or decision.after != decision.before or decision.replaces_all:
            return True
        if now_s - self._outcome_since_s < HOLD_RECORDED_AFTER_S:
            return False
        last = scale.decisions[-1] if scale.decisions else None
        if (decision.rule == Cause.NO_DATA) != (last is not None and last.rule == Cause.NO_DATA):
            return True  # The start or the end of an outage.
        return decision.limit not in _ROUTINE_LIMITS and (last is None or last.limit != decision.limit)

    def _sample(self, seen: ScalingInputs) -> Demand | None:
        """Update the averages and rule timers. Return None if demand is unknown."""
        metrics, now_s = seen.metrics, seen.now_s
        if "busy_slots" not in metrics or "queue_depth" not in metrics:
            return None
        if now_s - self._sampled_s > GAP_S_MAX:
            self._tracker = DemandTracker(self._settings, now_s)
            self._true_since_s.clear()
        self._sampled_s = now_s
        self._measure_instances(seen)
        demand = self._tracker.add(now_s, metrics, seen.fleet.startup_s)
        is_short = self._instances_for(demand.stable) > seen.fleet.ready and not self._trials.is_tracking_in_doubt
        for name, condition in self._conditions.items():
            applies = is_short or name not in self._indirect
            if self._capacity.has_enough_tasks and name in self._backstops:
                applies = False
            if applies and condition.evaluate(metrics, seen.window):
                self._true_since_s.setdefault(name, now_s)
            else:
                self._true_since_s.pop(name, None)
        self._trials.observe(now_s, seen.fleet.ready, metrics, seen.window, self._adding & self._true_since_s.keys())
        return demand

    def _measure_instances(self, seen: ScalingInputs) -> None:
        """Update how many tasks fill an instance, and whether another would be of use."""
        self.obstacle = None
        if seen.metrics.get("elastic_instances"):
            self.obstacle = self._obstacles.add(seen.now_s, seen.metrics, seen.around)
            if self._is_tracking:
                self._capacity.add(seen.now_s, seen.metrics, seen.fleet.ready)
        elif seen.metrics.get("slots"):  # The app names its slots, perhaps since its latest release.
            self._capacity = CapacityMeter(self._settings)
        if seen.fleet.slots_each:
            self._slots = min(seen.fleet.slots_each, self._capacity.tasks_each)

    def _choose(self, scale: PoolScale | None, seen: ScalingInputs, demand: Demand | None) -> tuple[_Proposal, Bound]:
        settings, fleet = self._settings, seen.fleet
        low, high = minimum_size(settings, fleet), settings.instances_max
        if scale is None:
            # A pool accepts tasks only after one instance has registered the app.
            size = min(high, max(low, fleet.ready, 1))
            return _Proposal(size, Cause.INITIAL, "autoscaling enabled"), Bound(size)
        size = min(high, max(low, scale.desired))
        if size != scale.desired:
            reason = (
                f"{low} instances were started by hand" if size == fleet.unmanaged else f"{low} to {high} instances"
            )
            return _Proposal(size, Cause.LIMITS, reason), Bound(size)
        if fleet.ready and seen.metrics.get("unhealthy_instances") and seen.metrics.get("healthy_instances") == 0:
            limit = _replacement_limit(scale, seen.wall_ms)
            return _Proposal(size, Cause.EMERGENCY, "all instances are unhealthy"), Bound(size, limit)
        if demand is None:
            return _Proposal(size, Cause.NO_DATA, "the pool's metrics are unavailable"), Bound(size)
        if size and 0 < seen.metrics["busy_slots"] <= seen.metrics.get("tasks_stuck", 0):
            return _Proposal(size, Cause.STEADY, "all running tasks hang"), Bound(size, Limit.HANGING)
        increases = [self._limit_increase(scale, seen, demand, each) for each in self._increases(scale, seen, demand)]
        useless = [pair for pair in increases if pair[1].limit in _USELESS_LIMITS]
        if len(useless) < len(increases):
            for each, bound in increases:
                if bound.size > size and each.rule != Cause.RESIDENTS:
                    self._trials.on_increase(each.rule)
            return max(increases, key=lambda pair: (pair[1].size, pair in useless, pair[0].wanted))
        decrease = min(self._decreases(size, seen, demand), key=lambda each: each.wanted, default=None)
        if decrease and decrease.wanted < size:
            floors = self._floors(scale, seen, demand, {each.rule for each, _ in useless})
            bound = limit_scale_in(settings, scale, fleet, seen.wall_ms, decrease.wanted, *floors)
            if bound.size < size or not useless:
                return decrease, bound
        if useless:
            return useless[0]
        if self.obstacle and seen.metrics.get("refusal_rate"):
            reason = f"turns are refused, but {self.obstacle.advice}"
            return _Proposal(size, Cause.STEADY, reason), Bound(size, self.obstacle.limit)
        reason, remaining_s = self._describe("mean", demand.stable, size), self._observation_s - demand.observed_s
        if self._is_tracking and remaining_s > 0 and max(low, self._instances_for(demand.stable)) < size:
            reason += f"; a decrease needs {math.ceil(remaining_s)} s more of metrics"
        return _Proposal(size, Cause.STEADY, reason), Bound(size)

    def _limit_increase(
        self, scale: PoolScale, seen: ScalingInputs, demand: Demand, proposal: _Proposal
    ) -> tuple[_Proposal, Bound]:
        ceiling, evidence = self._trials.limit(proposal.rule, scale.desired, max(demand.stable, demand.burst))
        if proposal.rule in (Cause.ACTIVATION, Cause.RESIDENTS):
            ceiling = None
        elif self.obstacle:
            reason = f"{proposal.reason}, but {self.obstacle.advice}"
            return proposal._replace(reason=reason), Bound(scale.desired, self.obstacle.limit)
        elif ceiling and evidence:
            return proposal._replace(reason=f"{proposal.reason}, but {evidence}"), ceiling
        ceilings = [*proposal.ceilings, ceiling] if ceiling else proposal.ceilings
        is_proven = self._trials.is_proven(proposal.rule)
        return proposal, limit_scale_out(
            self._settings, scale, seen.fleet, seen.wall_ms, proposal.wanted, *ceilings, is_proven=is_proven
        )

    def _increases(self, scale: PoolScale, seen: ScalingInputs, demand: Demand) -> Iterator[_Proposal]:
        size, window_s = scale.desired, self._settings.window_s
        if demand.resident_size > size:
            yield _Proposal(demand.resident_size, Cause.RESIDENTS, "resident programs wait for memory")
        if not size:
            if seen.metrics["queue_depth"]:
                wanted = self._instances_for(demand.current) if self._is_tracking else 1
                yield _Proposal(wanted, Cause.ACTIVATION, "tasks are waiting and the pool is empty")
        elif self._is_tracking:
            is_above = self._instances_for(demand.current) > size
            has_burst = demand.observed_s >= window_s / 10
            has_mean = demand.observed_s >= window_s
            staffed = self._with_headroom(demand, demand.stable)
            lacks_headroom = staffed / HEADROOM_TOLERANCE > size * self._slots
            if self._is_measured and not is_above:
                lacks_headroom = False  # The end of a peak raises the variance, and must not add instances.
            # An average lags behind a step, and the cooldown allows no second try. So size for the latest sample.
            if is_above and has_burst and self._instances_for(demand.burst / BURST_TOLERANCE) > size:
                yield self._track(Cause.BURST, "current", demand.current, staffed, size)
            elif is_above and has_mean and self._instances_for(demand.stable / TOLERANCE) > size:
                yield self._track(Cause.TRACKING, "mean", max(demand.stable, demand.burst), staffed, size)
            elif has_mean and lacks_headroom and demand.occupied == demand.current:
                yield self._track(Cause.TRACKING, "mean", demand.stable, staffed, size)
        for rule in self._firing(seen.now_s):
            if rule.change > 0:
                # Instances that are still starting already answer this condition.
                ceiling = Bound(seen.fleet.ready + rule.change, Limit.STARTING)
                yield _Proposal(size + rule.change, rule.name, _describe_rule(rule), [ceiling])
        # The forecast follows busy slots, including those that only wait for a provider.
        if (required := self._forecast_size(seen)) > size and demand.occupied == demand.current:
            recent = scale.decisions_since(seen.wall_ms - FORECAST_HORIZON_S * 1_000)
            is_unfinished = recent and recent[-1].rule == Cause.PREDICTIVE and recent[-1].limit == Limit.RATE
            if required > size * PRESCALE_FACTOR or is_unfinished:
                yield _Proposal(required, Cause.PREDICTIVE, self._describe("forecast", seen.forecast or 0, size))

    def _decreases(self, size: int, seen: ScalingInputs, demand: Demand) -> Iterator[_Proposal]:
        if demand.observed_s >= self._observation_s:
            staffed = self._with_headroom(demand, demand.long_peak)
            if self._is_tracking:
                has_surplus = staffed * HEADROOM_TOLERANCE <= size * self._slots
                if has_surplus and self._instances_for(demand.peak * TOLERANCE) <= size:
                    yield self._track(Cause.TRACKING, "peak", demand.peak, staffed, size)
            elif size == 1 and not self._instances_for(demand.peak):
                yield _Proposal(0, Cause.IDLE, "no recent tasks")
        for rule in self._firing(seen.now_s):
            if rule.change < 0:
                yield _Proposal(max(1, size + rule.change), rule.name, _describe_rule(rule))

    def _floors(self, scale: PoolScale, seen: ScalingInputs, demand: Demand, useless: set[str]) -> Iterator[Bound]:
        """Yield the sizes below which a scale-in would soon be undone. The rules in `useless` are ignored."""
        needed = self._instances_for(max(demand.occupied, demand.peak))
        yield Bound(needed, Limit.DEMAND)
        yield Bound(round(demand.resident_size_peak), Limit.RESIDENTS)
        if needed:
            target_share = self._settings.target_percent / 100
            yield Bound(math.ceil(self._capacity.instances_used_peak / target_share), Limit.UTILIZATION)
        follows_cpu = "scale_out" in self._conditions and not self._capacity.has_enough_tasks
        if needed and follows_cpu and "scale_out" not in useless:
            yield Bound(math.ceil(seen.fleet.ready * seen.metrics.get("cpu_percent", 0) / CPU_PERCENT_MAX), Limit.CPU)
        for rule in self._rules:
            if rule.change > 0 and rule.name in self._true_since_s and rule.name not in useless:
                yield Bound(scale.desired, f"rule {rule.name}")
        yield Bound(math.ceil(self._forecast_size(seen) / PRESCALE_FACTOR), Limit.FORECAST)
        # The forecast moves past a short peak before that peak arrives.
        for earlier in scale.decisions_since(seen.wall_ms - (FORECAST_HORIZON_S + self._settings.window_s) * 1_000):
            if earlier.rule == Cause.PREDICTIVE and earlier.after > earlier.before:
                yield Bound(earlier.after, Limit.FORECAST)

    def _firing(self, now_s: float) -> list[ScalingRule]:
        since_s = self._true_since_s
        return [rule for rule in self._rules if rule.name in since_s and now_s - since_s[rule.name] >= rule.for_s]

    @property
    def _is_measured(self) -> bool:
        """Whether something other than its slots fills an instance."""
        return self._slots == self._capacity.tasks_each

    def _with_headroom(self, demand: Demand, mean: float) -> float:
        """Return the slots for a mean demand and its bursts."""
        slots = demand.headroom.slots_for(mean)
        return min(slots, MEASURED_HEADROOM_FACTOR_MAX * mean) if self._is_measured else slots

    def _instances_for(self, slots: float) -> int:
        # The margin absorbs rounding errors in the running sums.
        return math.ceil(slots / (self._slots * self._settings.target_percent / 100) - 1e-9)

    def _forecast_size(self, seen: ScalingInputs) -> int:
        # A model rarely predicts exactly zero, and a fraction of a task must not keep an idle pool running.
        return self._instances_for(round(seen.forecast or 0))

    def _track(self, cause: Cause, kind: str, slots: float, staffed: float, size: int) -> _Proposal:
        """Propose a size that runs `slots` at the target utilization, and has at least `staffed` slots for bursts."""
        wanted, reason = self._instances_for(slots), self._describe(kind, slots, size)
        if (for_bursts := math.ceil(staffed / self._slots)) > wanted:
            return _Proposal(for_bursts, cause, f"{reason}; bursts need {staffed:.0f} slots")
        return _Proposal(wanted, cause, reason)

    def _describe(self, kind: str, slots: float, size: int) -> str:
        target = f", target {self._settings.target_percent:g}%" if self._is_tracking else ""
        unit = "tasks that fit" if self._is_measured else "slots"
        return f"{kind} demand {abs(slots):.1f} of {size * self._slots:.0f} {unit}{target}"

    def _inputs(self, seen: ScalingInputs, demand: Demand | None, rule: str) -> tuple[tuple[str, float], ...]:
        names = RECORDED_METRICS + (self._conditions[rule].metrics if rule in self._conditions else ())
        inputs = {name: seen.metrics[name] for name in names if name in seen.metrics}
        inputs["ready_instances"] = seen.fleet.ready
        if demand:
            inputs["demand_stddev"] = demand.headroom.stddev
        if self._is_measured:
            inputs["tasks_per_instance"] = self._slots
        if seen.fleet.startup_s:
            inputs["startup_s"] = seen.fleet.startup_s
        if seen.forecast is not None:
            inputs["demand_forecast"] = seen.forecast
        return tuple(sorted(inputs.items()))


def _describe_rule(rule: ScalingRule) -> str:
    return f"{rule.when} for {rule.for_s:g} s"


def _replacement_limit(scale: PoolScale, now_ms: int) -> str:
    """Return what prevents an emergency replacement, if anything. The first one never waits."""
    if scale.paused:
        return Limit.PAUSED
    earlier = [each for each in scale.decisions_since(now_ms - REPLACE_MEMORY_S * 1_000) if each.replaces_all]
    if earlier and now_ms < earlier[-1].at_ms + REPLACE_BACKOFF_S * 1_000 * 2 ** (len(earlier) - 1):
        return Limit.BACKOFF
    return ""
