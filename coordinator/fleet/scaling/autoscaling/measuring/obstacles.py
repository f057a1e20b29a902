"""Detect an overloaded machine or shard worker, which another instance of an elastic pool would not relieve. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.measuring.windows import MedianWindow
from coordinator.fleet.scaling.autoscaling.model import Limit

MACHINE_BUSY_PERCENT = 80.0
SHARD_LOOP_BUSY_PERCENT = 70.0


class Surroundings(NamedTuple):
    """The load on the resources that a pool's instances share: the leader's machine and the shard workers."""

    local_cpu_percent: float = 0.0
    """The CPU use of the leader's machine if new instances would start there, and otherwise 0."""
    shard_worker: str = ""
    """The shard worker whose own event loop is busiest."""
    shard_loop_percent: float = 0.0


class Obstacle(NamedTuple):
    """An overloaded shared resource that blocks a pool's scale-out, with advice for the operator."""

    limit: Limit
    advice: str


class ObstacleFinder:
    """Detects when a busy machine or shard worker would make another instance of a pool useless."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._target_percent = settings.target_percent
        # These are shorter than the windows of the capacity, so that an obstacle is known before the pool would grow.
        self._local_cpu = MedianWindow(settings.window_s / 6)
        self._shard_loop = MedianWindow(settings.window_s / 6)
        self._instances = MedianWindow(settings.window_s / 6)

    def add(self, now_s: float, metrics: Mapping[str, float], around: Surroundings) -> Obstacle | None:
        """Take a sample, and return the present obstacle, if any."""
        local_percent = self._local_cpu.add(now_s, around.local_cpu_percent)
        shard_percent = self._shard_loop.add(now_s, around.shard_loop_percent)
        fullest_share = max(metrics.get("app_utilization", 0), metrics.get("memory_utilization", 0))
        instances_percent = self._instances.add(now_s, fullest_share)
        if local_percent >= MACHINE_BUSY_PERCENT:
            return Obstacle(
                Limit.MACHINE,
                f"a local instance would share cores that are {local_percent:.0f}% busy; "
                "add a machine, or use a provisioner that starts instances elsewhere",
            )
        if shard_percent >= SHARD_LOOP_BUSY_PERCENT and instances_percent < self._target_percent:
            return Obstacle(
                Limit.SHARD_WORKER,
                f"the instances have room, and the event loop of {around.shard_worker} is {shard_percent:.0f}% busy; "
                "see `clusterctl shards top`, or add a worker that holds shards",
            )
        return None
