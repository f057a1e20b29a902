"""Measure how many tasks fill one instance of an elastic pool, whose app does not set a slot count. No I/O.

Such a pool runs out of CPU time, threads or memory long before its slots. If 60 tasks use half of an instance, its
*capacity* is 120. That converts tasks to instances where load.py has no utilization to go by: for a forecast, for an
empty pool, and during a deployment.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.measuring.windows import MedianWindow, PeakWindow

TASKS_MIN = 5
"""The minimum tasks per instance to measure capacity. With fewer, the instance's idle overhead hides their cost."""


class CapacityMeter:
    """Estimates how many concurrent tasks fill one instance of a pool.

    Medians keep a spike, such as a first turn's imports, from counting as the cost of tasks.
    """

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.tasks_by_utilization = math.inf
        """How many tasks use up an instance's CPU time or threads. Infinite until that has been measured."""
        self.tasks_by_memory = math.inf
        """The same for its memory."""
        self._measurable_share = settings.target_percent / 100 / 2
        self._tasks = MedianWindow(settings.window_s / 2)
        self._used = MedianWindow(settings.window_s / 2)
        self._memory = _MemoryMeter(settings.window_s)

    def add(self, now_s: float, metrics: Mapping[str, float], ready: int) -> None:
        """Update the estimates from the metrics of a pool that has `ready` instances."""
        if not ready or "app_utilization" not in metrics:  # As during a deployment.
            return
        tasks = self._tasks.add(now_s, metrics["busy_slots"])
        used = self._used.add(now_s, ready * metrics["app_utilization"] / 100)
        if tasks >= TASKS_MIN * ready and used >= self._measurable_share * ready:
            self.tasks_by_utilization = tasks / used
        elif used:
            # Much of a quiet instance's load is its own, so this shows only that at least so many tasks fit.
            self.tasks_by_utilization = max(self.tasks_by_utilization, tasks / used)

        memory_percent = metrics.get("memory_utilization", 0)
        self.tasks_by_memory = self._memory.add(now_s, memory_percent, tasks_each=tasks / ready)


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
