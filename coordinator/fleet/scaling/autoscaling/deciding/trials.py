"""Track whether each rule's last scale-out raised throughput. scale_out_gain.py defines trials, holds and probes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.expression import Expression
from coordinator.common.metrics.registry import METRICS
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.deciding.limits import Bound
from coordinator.fleet.scaling.autoscaling.deciding.scale_out_gain import PoolSample, Trial
from coordinator.fleet.scaling.autoscaling.deciding.throughput import CATCH_UP_WINDOWS, SidesMeter, ThroughputMeter
from coordinator.fleet.scaling.autoscaling.model import Decision, Limit, PoolScale

TASKS_PER_INSTANCE_MIN = 0.5
"""The minimum demand per instance, in tasks, for a rule on system metrics such as CPU or memory to scale out.

Below it, high use is not caused by tasks, so more instances would not help.
"""
_TRACKING_CAUSES = (Cause.TRACKING, Cause.BURST, Cause.PREDICTIVE)


class TrialVerdict(NamedTuple):
    """The ceiling, if any, on a rule's next increase, based on whether its earlier increases helped."""

    ceiling: Bound | None = None
    objection: str = ""
    """Why more instances would not help, if that is so."""


class Trials:
    """Tracks whether a pool's scale-outs help, and blocks the rules whose scale-outs do not.

    Each threshold rule has its own `Trial`. Target tracking and the forecast share one. See scale_out_gain.py.
    """

    def __init__(self, settings: PoolScalingSettings, conditions: Mapping[str, Expression]) -> None:
        self._window_s = settings.window_s
        self._memory_s = settings.observation_s
        self._conditions = conditions
        self._about_resources = {name for name, condition in conditions.items() if _is_about_resources(condition)}
        self._throughput = ThroughputMeter(settings)
        self._sides = {name: SidesMeter(settings.window_s) for name in conditions}
        self._trials: dict[str, Trial] = {}
        self._now_s = 0.0
        self._last_true_s: dict[str, float] = {}
        """When each rule's condition was last true."""
        self._tracked_s = 0.0
        """When target tracking last added instances."""
        self._has_caught_up = False
        """Whether a trial of target tracking has ended because the pool kept up."""
        self._revision: int | None = None

    def follow(self, scale: PoolScale, now_s: float) -> None:
        """Update the trials from the pool's recorded decisions.

        The first call blocks the rules again that were blocked for lack of gain. Later calls end all trials after a
        manual resize.
        """
        if self._revision is None:
            self._restore(scale, now_s)
        elif self._revision != scale.revision and scale.decisions and scale.decisions[-1].rule == Cause.MANUAL:
            self._trials.clear()
        self._revision = scale.revision

    def observe(self, seen: ScalingInputs, true_rules: Iterable[str]) -> None:
        """Sample the throughput, and end the trials of rules that have not needed more instances for a while.

        `true_rules` names the scale-out rules whose condition is true now.
        """
        self._now_s = seen.now_s
        self._throughput.observe(seen)
        for name in true_rules:
            self._last_true_s[name] = seen.now_s
            sides = self._conditions[name].sides(seen.metrics, seen.window)
            self._sides[name].add(seen.now_s, sides)

        for name in list(self._trials):
            if name == Cause.TRACKING:
                has_stopped_growing = seen.now_s - self._tracked_s >= CATCH_UP_WINDOWS * self._window_s
                if has_stopped_growing and not self._throughput.is_behind:
                    del self._trials[name]
                    self._has_caught_up = True
            elif seen.now_s - self._last_true_s[name] > self._memory_s:
                del self._trials[name]

    def evaluate(self, rule: str, desired: int, demand: float) -> TrialVerdict:
        """Advance the trial of a rule that asks for more instances, and return what it allows."""
        name = self._trial_name(rule)
        if name in self._about_resources and demand < TASKS_PER_INSTANCE_MIN * self._throughput.ready:
            objection = "the instances are mostly idle, so more would not change this"
            return TrialVerdict(Bound(desired, Limit.NO_GAIN), objection)
        trial = self._trials.get(name)
        if trial is None:
            return TrialVerdict()
        reading = self._reading(name)
        steady_s = self._now_s - self._throughput.grown_s
        ceiling = trial.limit(self._now_s, reading, desired, is_behind=self._throughput.is_behind, steady_s=steady_s)
        if ceiling and ceiling.limit == Limit.NO_GAIN:
            return TrialVerdict(ceiling, trial.describe(reading))
        return TrialVerdict(ceiling)

    @property
    def is_tracking_in_doubt(self) -> bool:
        """Whether target tracking is blocked for lack of gain, or is testing whether more instances help again."""
        return Cause.TRACKING in self._trials and self._trials[Cause.TRACKING].is_in_doubt

    def is_proven(self, rule: str) -> bool:
        """Return whether the rule is target tracking, and its last increase helped. Call `evaluate` first."""
        if self._trial_name(rule) != Cause.TRACKING:
            return False
        trial = self._trials.get(Cause.TRACKING)
        return trial.is_proven if trial else self._has_caught_up

    def on_increase(self, rule: str) -> None:
        """Record a scale-out by a rule, with the baseline against which its effect will be evaluated."""
        name = self._trial_name(rule)
        if name == Cause.TRACKING:
            self._tracked_s = self._now_s
        if name in self._trials:
            self._trials[name].on_increase()
            return
        start = self._reading(name)
        if start.size:  # Growth from zero cannot be expressed as a factor.
            self._trials[name] = Trial(start, self._window_s, is_tracking=name == Cause.TRACKING)

    def _trial_name(self, rule: str) -> str:
        return rule if rule in self._conditions else Cause.TRACKING

    def _reading(self, name: str) -> PoolSample:
        if name == Cause.TRACKING:
            return self._throughput.tracking_sample()
        return self._throughput.rule_sample(self._sides[name].means)

    def _restore(self, scale: PoolScale, now_s: float) -> None:
        """Block each rule whose last increase an earlier leader found useless."""
        last_increases: dict[str, Decision] = {}
        for decision in scale.decisions:
            if decision.rule == Cause.MANUAL:
                last_increases.clear()
                self._trials.clear()
            elif decision.rule in self._conditions or decision.rule in _TRACKING_CAUSES:
                name = self._trial_name(decision.rule)
                if decision.after > decision.before:
                    last_increases[name] = decision
                    self._trials.pop(name, None)
                elif decision.limit == Limit.NO_GAIN and name in last_increases:
                    self._trials[name] = self._failed_trial(name, last_increases[name])
                    self._last_true_s[name] = now_s
                    self._tracked_s = now_s

    def _failed_trial(self, name: str, increase: Decision) -> Trial:
        """Rebuild the trial of an increase that did not help, with the decision's recorded metrics as the baseline."""
        inputs = dict(increase.inputs)
        is_tracking = name == Cause.TRACKING
        if is_tracking:
            size_metric = "ready_instances" if inputs.get("elastic_instances") else "busy_slots"
            size = max(1, inputs.get(size_metric, 0))
            start = PoolSample.from_metrics(size, inputs)
        else:
            size = max(1, inputs.get("ready_instances", 0))
            start = PoolSample.from_metrics(size, inputs, self._conditions[name].sides(inputs))
        return Trial(start, self._window_s, is_tracking=is_tracking, size_max=increase.after)


def _is_about_resources(condition: Expression) -> bool:
    return any(METRICS[name].source == "system" for name in condition.metrics)
