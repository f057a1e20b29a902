"""Decide one pool's size. No I/O: the leader and the simulation run this same code.

Each round, the first step that applies decides:

1. A size outside the limits is corrected, even while paused or without data.
2. If every instance is unhealthy, all the managed ones are replaced.
3. Without metrics, or while all running tasks hang, the size is held.
4. Of the rules that ask for more instances, the largest wins. A rule whose last instances did not help is held.
5. Of those that ask for fewer, the largest step wins. Demand, residents, CPU and the forecast can veto it.

A pool is *elastic* if the app does not set its slots per instance. There, the demand is the instances that the load
fills (load.py), and obstacles.py can veto step 4.

Cooldowns are in the replicated `PoolScale`. Averages and rule timers are local and restart after a failover or a gap in
the data, so a decrease always rests on a full period of observation.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.deciding.limits import (
    Bound,
    limit_replacement,
    limit_scale_in,
    limit_scale_out,
    minimum_size,
)
from coordinator.fleet.scaling.autoscaling.deciding.proposals import (
    Proposal,
    Situation,
    find_floors,
    propose_decreases,
    propose_increases,
)
from coordinator.fleet.scaling.autoscaling.deciding.rules import RuleTimers
from coordinator.fleet.scaling.autoscaling.deciding.scale_out_gain import WORK_METRICS
from coordinator.fleet.scaling.autoscaling.deciding.sizing import Sizer
from coordinator.fleet.scaling.autoscaling.deciding.trials import Trials
from coordinator.fleet.scaling.autoscaling.measuring.demand import Demand, DemandTracker
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import Obstacle, ObstacleFinder
from coordinator.fleet.scaling.autoscaling.model import Decision, Limit, PoolScale

GAP_S_MAX = 15.0
"""The longest gap between samples that does not reset the averages and timers. A shard's failover is shorter."""
HOLD_RECORDED_AFTER_S = 5.0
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


class _Choice(NamedTuple):
    """A proposed pool size, and the size that the limits allow."""

    proposal: Proposal
    allowed: Bound

    @property
    def is_useless(self) -> bool:
        """Whether the proposal was refused because more instances would not help."""
        return self.allowed.limit in _USELESS_LIMITS


class Autoscaler:
    """The decision logic for one pool. Call `decide` every few seconds, and commit what `should_record` accepts."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.obstacle: Obstacle | None = None
        """The overloaded shared resource that would make another instance useless now, or None."""
        self._settings = settings
        self._obstacles = ObstacleFinder(settings)
        self._sizer = Sizer(settings)
        self._rules = RuleTimers(settings)
        self._tracker = DemandTracker(settings, 0.0)
        self._trials = Trials(settings, self._rules.conditions)
        self._sampled_s = -math.inf
        self._outcome = ("", "")
        """The rule and limit of the latest decision."""
        self._outcome_since_s = 0.0

    def decide(self, scale: PoolScale | None, seen: ScalingInputs) -> Decision:
        """Take a sample and return the decision for it. `scale` is None for a pool that has no state yet."""
        if scale:
            self._trials.follow(scale, seen.now_s)
        demand = self._sample(seen)
        proposal, allowed = self._choose(scale, seen, demand)
        outcome = (proposal.rule, allowed.limit)
        if outcome != self._outcome:
            self._outcome = outcome
            self._outcome_since_s = seen.now_s
        return Decision(
            at_ms=seen.wall_ms,
            before=scale.desired if scale else allowed.size,
            after=allowed.size,
            wanted=proposal.wanted,
            rule=proposal.rule,
            reason=proposal.reason,
            limit=allowed.limit,
            inputs=self._inputs(seen, demand, proposal.rule),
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
        lacks_data = decision.rule == Cause.NO_DATA
        lacked_data = last is not None and last.rule == Cause.NO_DATA
        if lacks_data != lacked_data:
            return True
        is_new_limit = last is None or last.limit != decision.limit
        return is_new_limit and decision.limit not in _ROUTINE_LIMITS

    def is_blocked(self, decision: Decision) -> bool | None:
        """Return whether a busy machine or shard worker holds the pool after its latest decision; None if unknown."""
        if decision.rule == Cause.NO_DATA:
            return None
        return self.obstacle is not None or decision.limit == Limit.SHARD_WORKER

    def describe_limit(self, decision: Decision) -> str:
        """Say what keeps the pool from growing after its latest decision, and what would lift that limit."""
        if self.obstacle:
            return f"the pool is limited by a {self.obstacle.limit}: {self.obstacle.advice}"
        is_held_back = decision.wanted >= decision.after and decision.limit not in ("", Limit.MAXIMUM)
        if is_held_back:
            return f'the autoscaler reports the limit "{decision.limit}"; see `clusterctl scale status`'
        if decision.after >= self._settings.instances_max:
            return f"the pool has its maximum size of {decision.after}; raise instances_max"
        return "the pool is below its maximum size; see `clusterctl scale status`"

    def _sample(self, seen: ScalingInputs) -> Demand | None:
        """Update the averages and rule timers. Return None if demand is unknown."""
        if "busy_slots" not in seen.metrics or "queue_depth" not in seen.metrics:
            return None
        was_elastic = self._sizer.is_elastic
        self._sizer.observe(seen)
        has_new_unit = self._sizer.is_elastic != was_elastic
        if has_new_unit or seen.now_s - self._sampled_s > GAP_S_MAX:
            self._tracker = DemandTracker(self._settings, seen.now_s)
            self._rules.restart()
        self._sampled_s = seen.now_s

        self.obstacle = None
        if seen.metrics.get("elastic_instances"):
            self.obstacle = self._obstacles.add(seen.now_s, seen.metrics, seen.around)
        demand = self._tracker.add(
            seen.now_s,
            seen.metrics,
            startup_s=seen.fleet.startup_s,
            slots_for=self._sizer.slots_for,
            slots_used=self._sizer.slots_used,
        )

        is_above_target = self._sizer.instances_for(demand.stable) > seen.fleet.ready
        self._rules.observe(
            seen,
            # An indirect rule must not add the instances that target tracking has found useless.
            is_above_target=is_above_target and not self._trials.is_tracking_in_doubt,
            is_utilization_measured=self._sizer.is_utilization_measured,
        )
        self._trials.observe(seen, self._rules.true_scale_out_rules())
        return demand

    def _choose(self, scale: PoolScale | None, seen: ScalingInputs, demand: Demand | None) -> _Choice:
        """Choose the pool's size. Handle the special cases (steps 1 to 3 above), and otherwise follow the load."""
        fleet = seen.fleet
        metrics = seen.metrics
        size_min = minimum_size(self._settings, fleet)
        size_max = self._settings.instances_max
        if scale is None:
            # A pool accepts tasks only after one instance has registered the app.
            size = min(size_max, max(size_min, fleet.ready, 1))
            return _settle_on(size, Cause.INITIAL, "autoscaling enabled")

        size = min(size_max, max(size_min, scale.desired))
        if size != scale.desired:
            if size == fleet.unmanaged:
                return _settle_on(size, Cause.LIMITS, f"{size_min} instances were started by hand")
            return _settle_on(size, Cause.LIMITS, f"{size_min} to {size_max} instances")

        # Workers that were started by hand cannot be replaced, and they all look unhealthy after a full restart.
        can_replace = fleet.ready > fleet.unmanaged
        if can_replace and metrics.get("unhealthy_instances") and metrics.get("healthy_instances") == 0:
            limit = limit_replacement(scale, seen.wall_ms)
            return _settle_on(size, Cause.EMERGENCY, "all instances are unhealthy", limit=limit)

        if demand is None:
            return _settle_on(size, Cause.NO_DATA, "the pool's metrics are unavailable")
        if size and 0 < metrics["busy_slots"] <= metrics.get("tasks_stuck", 0):
            return _settle_on(size, Cause.STEADY, "all running tasks hang", limit=Limit.HANGING)

        pool = Situation(
            settings=self._settings, scale=scale, seen=seen, demand=demand, sizer=self._sizer, rules=self._rules
        )
        return self._follow_load(pool)

    def _follow_load(self, pool: Situation) -> _Choice:
        """Choose the largest allowed increase, or else the largest decrease, or keep the size (steps 4 and 5 above)."""
        increases = [self._limit_increase(pool, proposal) for proposal in propose_increases(pool)]
        if any(not increase.is_useless for increase in increases):
            for proposal, allowed in increases:
                # Residents need memory, so throughput cannot show whether their instances helped.
                if allowed.size > pool.size and proposal.rule != Cause.RESIDENTS:
                    self._trials.on_increase(proposal.rule)
            # If no proposal may grow the pool, report "more instances do not help" rather than a cooldown.
            return max(increases, key=lambda each: (each.allowed.size, each.is_useless, each.proposal.wanted))

        decrease = self._largest_decrease(pool, held_rules={each.proposal.rule for each in increases})
        if decrease and decrease.allowed.size < pool.size:
            return decrease

        # The size stays, so all that is left is to say why.
        if increases:
            return increases[0]
        return decrease or self._explain_steady(pool)

    def _limit_increase(self, pool: Situation, proposal: Proposal) -> _Choice:
        # This comes first, because it also advances the rule's trial.
        verdict = self._trials.evaluate(proposal.rule, pool.size, pool.demand.tasks)
        ceilings = list(proposal.ceilings)
        # Without these instances, some work could not run at all.
        is_essential = proposal.rule in (Cause.ACTIVATION, Cause.RESIDENTS)
        if not is_essential:
            if self.obstacle:
                return _refuse(proposal, Bound(pool.size, self.obstacle.limit), self.obstacle.advice)
            if verdict.ceiling and verdict.objection:
                return _refuse(proposal, verdict.ceiling, verdict.objection)
            if verdict.ceiling:
                ceilings.append(verdict.ceiling)
        allowed = limit_scale_out(
            self._settings,
            pool.scale,
            pool.seen.fleet,
            now_ms=pool.seen.wall_ms,
            wanted=proposal.wanted,
            ceilings=ceilings,
            is_proven=self._trials.is_proven(proposal.rule),
        )
        return _Choice(proposal, allowed)

    def _largest_decrease(self, pool: Situation, held_rules: set[str]) -> _Choice | None:
        proposal = min(propose_decreases(pool), key=lambda each: each.wanted, default=None)
        if proposal is None or proposal.wanted >= pool.size:
            return None
        allowed = limit_scale_in(
            self._settings,
            pool.scale,
            pool.seen.fleet,
            now_ms=pool.seen.wall_ms,
            wanted=proposal.wanted,
            floors=find_floors(pool, held_rules),
        )
        return _Choice(proposal, allowed)

    def _explain_steady(self, pool: Situation) -> _Choice:
        if self.obstacle and pool.seen.metrics.get("refusal_rate"):
            reason = f"turns are refused, but {self.obstacle.advice}"
            return _settle_on(pool.size, Cause.STEADY, reason, limit=self.obstacle.limit)
        reason = self._sizer.describe("mean", pool.demand.stable, pool.size)
        needed = max(minimum_size(self._settings, pool.seen.fleet), self._sizer.instances_for(pool.demand.stable))
        remaining_s = self._settings.observation_s - pool.demand.observed_s
        if self._settings.is_tracking and remaining_s > 0 and needed < pool.size:
            reason += f"; a decrease needs {math.ceil(remaining_s)} s more of metrics"
        return _settle_on(pool.size, Cause.STEADY, reason)

    def _inputs(self, seen: ScalingInputs, demand: Demand | None, rule: str) -> tuple[tuple[str, float], ...]:
        """Return the (metric, value) pairs to store with a decision.

        Operators see them in the history, and the next leader uses them to evaluate whether a scale-out helped.
        """
        names = list(RECORDED_METRICS)
        if rule in self._rules.conditions:
            names += self._rules.conditions[rule].metrics
        inputs = {name: seen.metrics[name] for name in names if name in seen.metrics}
        inputs["ready_instances"] = seen.fleet.ready
        if demand:
            inputs["demand_stddev"] = demand.headroom.stddev
        if self._sizer.is_elastic:
            inputs["tasks_per_instance"] = self._sizer.tasks_each
        if seen.fleet.startup_s:
            inputs["startup_s"] = seen.fleet.startup_s
        if seen.forecast is not None:
            inputs["demand_forecast"] = seen.forecast
        return tuple(sorted(inputs.items()))


def _settle_on(size: int, cause: Cause, reason: str, *, limit: str = "") -> _Choice:
    return _Choice(Proposal(size, cause, reason), Bound(size, limit))


def _refuse(proposal: Proposal, allowed: Bound, objection: str) -> _Choice:
    explained = proposal._replace(reason=f"{proposal.reason}, but {objection}")
    return _Choice(explained, allowed)
