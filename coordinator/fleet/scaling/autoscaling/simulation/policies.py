"""The policies that a simulation can compare."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from itertools import takewhile
from typing import Protocol

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.expression import WINDOW_S_MAX
from coordinator.fleet.scaling.autoscaling.deciding.autoscaler import Autoscaler
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.measuring.windows import MeanWindow, PeakWindow
from coordinator.fleet.scaling.autoscaling.model import PoolScale

POLICIES = ("tracking", "rules", "hpa")


class ScalingPolicy(Protocol):
    """Chooses a pool's size. An object serves one simulation."""

    def size(self, current: int, seen: ScalingInputs) -> int:
        """Return the desired number of instances."""
        ...


class AutoscalerPolicy:
    """The autoscaler that the leader runs, with its replicated state kept in memory."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._autoscaler = Autoscaler(settings)
        self._scale: PoolScale | None = None
        self._recent: deque[ScalingInputs] = deque()
        """The observations that a rule's window can cover, newest first."""

    def size(self, current: int, seen: ScalingInputs) -> int:
        self._recent.appendleft(seen)
        while self._recent[-1].now_s <= seen.now_s - WINDOW_S_MAX:
            self._recent.pop()
        self._scale = self._scale or PoolScale("simulation", current)
        decision = self._autoscaler.decide(self._scale, seen._replace(window=self._window))
        if self._autoscaler.should_record(self._scale, decision, seen.now_s):
            self._scale = self._scale.apply(decision)
        return self._scale.desired

    def _window(self, metric: str, seconds: float) -> list[float]:
        start_s = self._recent[0].now_s - seconds
        covered = takewhile(lambda seen: seen.now_s > start_s, self._recent)
        return [seen.metrics[metric] for seen in covered if metric in seen.metrics]


class HpaPolicy:
    """The Kubernetes Horizontal Pod Autoscaler's formula with its default behavior.

    Every 15 s it computes ceil(ready * utilization / target), unless the ratio is within 10% of 1. It may double or add
    four instances each time, and keeps the highest recommendation of the last 300 s. Utilization is the mean of the
    last 15 s, without the scrape delay of a real metrics server. It is that of the slots or, if the pool is elastic,
    of the CPU.
    """

    PERIOD_S = 15
    TOLERANCE = 0.1
    STABILIZATION_S = 300

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._settings = settings
        self._busy = MeanWindow(self.PERIOD_S)
        self._recommendations = PeakWindow(self.STABILIZATION_S)
        self._due_s = -math.inf

    def size(self, current: int, seen: ScalingInputs) -> int:
        if "busy_slots" not in seen.metrics:
            return current
        if "app_utilization" in seen.metrics:
            busy_now = seen.fleet.ready * seen.fleet.slots_each * seen.metrics["app_utilization"] / 100
        else:
            busy_now = seen.metrics["busy_slots"]
        busy = self._busy.add(seen.now_s, busy_now)
        if seen.now_s < self._due_s:
            return current
        self._due_s = seen.now_s + self.PERIOD_S
        settings = self._settings
        needed = busy / seen.fleet.slots_each / (settings.target_percent / 100)
        is_within_tolerance = abs(needed / current - 1) <= self.TOLERANCE
        # Starting instances count as idle, and must not turn an increase into a decrease.
        is_awaiting_instances = seen.fleet.ready < needed < current
        wanted = current if is_within_tolerance or is_awaiting_instances else math.ceil(needed)
        highest = int(self._recommendations.add(seen.now_s, wanted))
        size_max = max(2 * current, current + 4)
        size = min(wanted, size_max) if wanted > current else min(current, highest)
        return max(1, settings.instances_min, min(settings.instances_max, size))


def make_policy(name: str, settings: PoolScalingSettings) -> ScalingPolicy:
    """Create one of POLICIES."""
    if name == "hpa":
        return HpaPolicy(settings)
    return AutoscalerPolicy(replace(settings, policy="rules" if name == "rules" else "tracking"))
