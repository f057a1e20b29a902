"""Measure how many tasks fill one instance of an elastic pool, whose app does not set a slot count. Pure.

Such a pool runs out of CPU time, threads or memory long before its slots. If 60 tasks use half of an instance, its
*capacity* is 120, and the autoscaler uses that in place of the slots. Demand stays a number of tasks, because
utilization ends at 100 % and so cannot show how much is missing.

Invariant: what an instance uses without tasks neither grows a pool nor keeps it large.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from coordinator.common.config.scaling import PoolScalingSettings
from coordinator.common.model.options import DAY_S
from coordinator.features.scaling.autoscaling.measuring.windows import MeanWindow, MedianWindow, PeakWindow

TASKS_MIN = 5
"""The minimum tasks per instance to measure capacity. With fewer, the instance's idle overhead hides their cost."""
SATURATED_SHARE = 0.95
SATURATED_COUNTS_AS = 1.5
"""The utilization assumed for an instance at or above SATURATED_SHARE: 1.5 means 150 %.

A full instance goes on taking tasks, and slows them all. In `tools/bench scaling`, one held 43 streams at 100 %, and
only 21 at 90 %. Using the reported value would make the pool grow by only one instance a minute.
"""


class CapacityMeter:
    """Estimates how many concurrent tasks fill one instance of a pool.

    Medians keep a spike, such as a first turn's imports, from counting as the cost of tasks.
    """

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.tasks_each = math.inf
        """How many tasks fill one instance. Infinite until their use of CPU, threads or memory has been measured."""
        self.has_enough_tasks = False
        """Whether the pool is busy enough to be measured."""
        self.instances_used_peak = 0.0
        """The recent peak of the tasks' resource use, in instances: 1.5 for three instances that are half full."""
        self._measurable_share = settings.target_percent / 100 / 2
        self._usual_capacity = math.inf
        self._tasks = MedianWindow(settings.window_s / 2)
        self._used = MedianWindow(settings.window_s / 2)
        self._used_peak = PeakWindow(settings.scale_in_cooldown_s / 2)
        self._recent_tasks = MeanWindow(settings.burst_window_s)
        self._recent_used = MeanWindow(settings.burst_window_s)
        self._memory = _MemoryMeter(settings.window_s)

    def add(self, now_s: float, metrics: Mapping[str, float], ready: int) -> None:
        """Update the capacity estimate from the metrics of a pool that has `ready` instances."""
        if not ready or "app_utilization" not in metrics:  # As during a deployment.
            return
        tasks_now = metrics["busy_slots"]
        share = metrics["app_utilization"] / 100
        used_now = ready * (SATURATED_COUNTS_AS if share >= SATURATED_SHARE else share)
        tasks = self._tasks.add(now_s, tasks_now)
        used = self._used.add(now_s, used_now)
        self.has_enough_tasks = tasks >= TASKS_MIN * ready
        self.instances_used_peak = self._used_peak.add(now_s, min(used, tasks / TASKS_MIN))

        if self.has_enough_tasks and used >= self._measurable_share * ready:
            # On the way to saturation, the medians would ask for too small a step, and its cooldown delay the rest.
            is_filling = share >= SATURATED_SHARE and used < SATURATED_SHARE * ready
            if not is_filling:
                self._usual_capacity = tasks / used
        elif used:
            # Much of a quiet instance's load is its own, so this shows only that at least so many tasks fit.
            self._usual_capacity = max(self._usual_capacity, tasks / used)

        # A turn costs most when it starts, so the first seconds of a rise understate the capacity.
        recent_tasks = self._recent_tasks.add(now_s, tasks_now)
        recent_used = self._recent_used.add(now_s, used_now)
        capacity = self._usual_capacity
        if recent_used >= self._measurable_share * ready:
            capacity = max(capacity, recent_tasks / recent_used)

        memory_percent = metrics.get("memory_utilization", 0)
        self.tasks_each = min(capacity, self._memory.add(now_s, memory_percent, tasks_each=tasks / ready))


class _MemoryMeter:
    """Measures how many tasks fit into the memory that an idle instance leaves."""

    def __init__(self, window_s: float) -> None:
        self._percent = MedianWindow(window_s)
        self._free_peak = PeakWindow(DAY_S)
        self._tasks_peak = PeakWindow(DAY_S)

    def add(self, now_s: float, percent: float, *, tasks_each: float) -> float:
        """Add a sample of memory use, and return how many tasks fit: infinity if their use is not measurable."""
        if not percent:  # A new worker has not measured it yet.
            return math.inf
        free = 100 - self._percent.add(now_s, percent)
        idle_free = self._free_peak.add(now_s, free)
        # A process keeps the memory of its busiest time, so the present tasks are not what has used it.
        tasks_peak = self._tasks_peak.add(now_s, tasks_each)
        if tasks_peak < TASKS_MIN or free == idle_free:
            return math.inf
        return tasks_peak * idle_free / (idle_free - free)
