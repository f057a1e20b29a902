"""Track whether each rule's last scale-out raised throughput. scale_out_gain.py defines trials, holds and probes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping

from coordinator.features.monitoring.expression import Expression, Window
from coordinator.features.monitoring.registry import METRICS
from coordinator.features.scaling.autoscaling.limits import Bound
from coordinator.features.scaling.autoscaling.model import Cause, Decision, Limit, PoolScale
from coordinator.features.scaling.autoscaling.scale_out_gain import PoolSample, Trial
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.autoscaling.windows import MeanWindow

TASKS_PER_INSTANCE_MIN = 0.5
"""With fewer tasks per instance, high CPU or memory use is not caused by tasks, so more instances would not help."""
KEEPING_UP_SHARE = 0.95
CATCH_UP_WINDOWS = 2
"""The trial of target tracking ends once the pool has mostly kept up for this many times `window_s`."""


class Trials:
    """One trial per threshold rule, and one shared by target tracking and the forecast. See scale_out_gain.py."""

    def __init__(self, settings: PoolScalingSettings, conditions: Mapping[str, Expression]) -> None:
        self._window_s = settings.window_s
        self._memory_s = settings.observation_s
        self._conditions = conditions
        self._about_resources = {
            name for name, each in conditions.items() if any(METRICS[one].source == "system" for one in each.metrics)
        }
        self._trials: dict[str, Trial] = {}
        self._true_s: dict[str, float] = {}
        self._sides: dict[str, list[tuple[float, float] | None]] = {}
        self._side_means = defaultdict[tuple[str, int, int], MeanWindow](lambda: MeanWindow(self._window_s))
        self._busy, self._arrivals = MeanWindow(self._window_s / 10), MeanWindow(self._window_s)
        self._now_s, self._grown_s, self._ready, self._is_behind = 0.0, -math.inf, 0, False
        self._mean_busy = MeanWindow(self._window_s / 2)
        self._behind = MeanWindow(CATCH_UP_WINDOWS * self._window_s)
        self._tracked_s = 0.0
        self._has_caught_up = False
        self._work = self._mean_work = PoolSample(0, 0, 0, 0)
        self._revision: int | None = None

    def follow(self, scale: PoolScale, now_s: float) -> None:
        """On the first call, restore the holds from recorded decisions. Later, end all trials after a manual resize."""
        if self._revision is None:
            self._restore(scale, now_s)
        elif self._revision != scale.revision and scale.decisions and scale.decisions[-1].rule == Cause.MANUAL:
            self._trials.clear()
        self._revision = scale.revision

    def observe(
        self, now_s: float, ready: int, metrics: Mapping[str, float], window: Window | None, true_rules: Iterable[str]
    ) -> None:
        """Take a sample. `true_rules` are those whose condition holds."""
        self._grown_s = now_s if ready > self._ready else self._grown_s
        self._now_s, self._ready = now_s, ready
        work = PoolSample.from_metrics(ready, metrics)
        self._work = work._replace(busy=self._busy.add(now_s, work.busy))
        self._mean_work = work._replace(busy=self._mean_busy.add(now_s, work.busy))
        arrivals_per_min = 60 * self._arrivals.add(now_s, metrics.get("request_rate", 0))
        is_behind = metrics["queue_depth"] > 0 or work.completed_per_min < KEEPING_UP_SHARE * arrivals_per_min
        self._is_behind = self._behind.add(now_s, is_behind) > 0.5 or is_behind
        for name in true_rules:
            self._true_s[name], means = now_s, self._side_means
            self._sides[name] = [
                pair and (means[name, index, 0].add(now_s, pair[0]), means[name, index, 1].add(now_s, pair[1]))
                for index, pair in enumerate(self._conditions[name].sides(metrics, window))
            ]
        for name in list(self._trials):
            if name != Cause.TRACKING:
                if now_s - self._true_s[name] > self._memory_s:
                    del self._trials[name]
            elif not self._is_behind and now_s - self._tracked_s >= CATCH_UP_WINDOWS * self._window_s:
                del self._trials[name]
                self._has_caught_up = True

    def limit(self, rule: str, desired: int, demand: float) -> tuple[Bound | None, str]:
        """Return the ceiling for a rule's next increase, if any, and the reason if more instances would not help."""
        name = self._key(rule)
        if name in self._about_resources and demand < TASKS_PER_INSTANCE_MIN * self._ready:
            return Bound(desired, Limit.NO_GAIN), "the instances are mostly idle, so more would not change this"
        if (trial := self._trials.get(name)) is None:
            return None, ""
        now, steady_s = self._reading(name), self._now_s - self._grown_s
        bound = trial.limit(self._now_s, now, desired, is_behind=self._is_behind, steady_s=steady_s)
        return bound, trial.describe(now) if bound and bound.limit == Limit.NO_GAIN else ""

    @property
    def is_tracking_in_doubt(self) -> bool:
        """Whether target tracking is held or probing."""
        return Cause.TRACKING in self._trials and self._trials[Cause.TRACKING].is_in_doubt

    def is_proven(self, rule: str) -> bool:
        """Return whether the rule is target tracking, and its last increase helped. Call `limit` first."""
        trial = self._trials.get(Cause.TRACKING)
        return self._key(rule) == Cause.TRACKING and (trial.is_proven if trial else self._has_caught_up)

    def on_increase(self, rule: str) -> None:
        """Note that the pool grows as a rule has asked."""
        name = self._key(rule)
        if name == Cause.TRACKING:
            self._tracked_s = self._now_s
        if name in self._trials:
            self._trials[name].on_increase()
        elif (start := self._reading(name)).size:
            self._trials[name] = Trial(start, self._window_s, is_tracking=name == Cause.TRACKING)

    def _key(self, rule: str) -> str:
        return rule if rule in self._conditions else Cause.TRACKING

    def _reading(self, name: str) -> PoolSample:
        if name == Cause.TRACKING:
            return self._work._replace(size=max(1, self._work.busy))
        return self._mean_work._replace(sides=self._sides[name])

    def _restore(self, scale: PoolScale, now_s: float) -> None:
        increases: dict[str, Decision] = {}
        for each in scale.decisions:
            if each.rule == Cause.MANUAL:
                increases.clear()
                self._trials.clear()
            elif each.rule in self._conditions or each.rule in (Cause.TRACKING, Cause.BURST, Cause.PREDICTIVE):
                name = self._key(each.rule)
                if each.after > each.before:
                    increases[name] = each
                    self._trials.pop(name, None)
                elif each.limit == Limit.NO_GAIN and (last := increases.get(name)):
                    inputs, is_tracking = dict(last.inputs), name == Cause.TRACKING
                    size = max(1, inputs.get("busy_slots" if is_tracking else "ready_instances", 0))
                    start = PoolSample.from_metrics(
                        size, inputs, () if is_tracking else self._conditions[name].sides(inputs)
                    )
                    self._trials[name] = Trial(start, self._window_s, is_tracking=is_tracking, size_max=last.after)
                    self._true_s[name] = self._tracked_s = now_s
