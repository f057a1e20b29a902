"""Measure how many instances the load of an elastic pool fills. No I/O.

Utilization says how many instances the tasks use, but not how many they need. It ends at 100 %, and it stays there
while a backlog is cleared. So it is corrected by the work that is left undone, or is being caught up on:

    load = instances in use * tasks offered / tasks served

A task counts for at least RATE_WINDOW_S here. The number of short tasks that run at one moment says little: one that
computes for half a second has the instance to itself at 50 %, and shares it with nine others at 100 %.

Invariant: what instances use without tasks neither grows a pool nor keeps it large.
"""

from __future__ import annotations

from collections.abc import Mapping

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.registry import RATE_WINDOW_S
from coordinator.fleet.scaling.autoscaling.measuring.windows import ChangeWindow, MeanWindow

BACKLOG_DRAIN_S = 30.0
"""The target time to clear a backlog, which converts it to slots: 3,000 tasks of 0.1 s need 10 slots, not 3,000."""


class LoadMeter:
    """Estimates an elastic pool's load from its utilization."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.instances_used = 0.0
        """What the tasks have lately used: 1.5 for three instances that are half full."""
        self.instances_needed: float | None = None
        """How many instances the load would fill. None unless they are busy enough to show what a task costs."""
        self._target_share = settings.target_percent / 100
        self._used = MeanWindow(RATE_WINDOW_S)
        self._busy = MeanWindow(RATE_WINDOW_S)
        self._queue = ChangeWindow(RATE_WINDOW_S)

    def add(self, now_s: float, metrics: Mapping[str, float], ready: int) -> None:
        """Update the estimates from the metrics of a pool that has `ready` instances."""
        queue_growth = self._queue.add(now_s, metrics["queue_depth"])
        busy = self._busy.add(now_s, metrics["busy_slots"])
        self.instances_needed = None
        if not ready or "app_utilization" not in metrics:  # As during a deployment.
            self.instances_used = 0.0
            return

        service_s = metrics.get("service_time", 0) / 1_000
        ended_per_s = metrics.get("attempt_rate", 0)
        running = max(busy, ended_per_s * service_s)  # A sample misses the shortest tasks.
        used = self._used.add(now_s, ready * metrics["app_utilization"] / 100)
        # A task uses at most one instance while it runs, so anything more is not the tasks' doing.
        self.instances_used = min(used, running)
        if self.instances_used < ready * self._target_share / 2:
            return

        counted_s = max(service_s, RATE_WINDOW_S)
        served = max(busy, ended_per_s * RATE_WINDOW_S)
        refused = metrics.get("refusal_rate", 0) * counted_s
        offered = max(0.0, served + refused + queue_growth)

        waiting = metrics["queue_depth"]
        # While the service time is unknown, each waiting task counts fully.
        backlog = waiting * min(1.0, counted_s / BACKLOG_DRAIN_S) if service_s else waiting
        with_backlog = min(offered + backlog, served + refused + waiting)
        # A backlog may use what the target leaves spare. Instances that were added for it would soon be idle.
        wanted = max(offered, self._target_share * with_backlog)
        self.instances_needed = self.instances_used * wanted / served
