"""Drive the autoscaler of one pool in virtual time."""

from __future__ import annotations

from typing import Any

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.deciding.autoscaler import Autoscaler
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet, ScalingInputs
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import Surroundings
from coordinator.fleet.scaling.autoscaling.model import Decision, PoolScale

START_MS = 1_700_000_000_000


class ScaledPool:
    """A pool of instances with ten slots each. They start instantly unless `fleet` is set."""

    def __init__(self, size: int, *, step_s: int = 2, **settings: Any) -> None:
        self.settings = PoolScalingSettings("gpt", **settings)
        self.scale = PoolScale("gpt", size)
        self.fleet: Fleet | None = None
        self.forecast: float | None = None
        self.around = Surroundings()
        self.changes: list[tuple[int, int, str]] = []
        """The time in seconds, the new size and the rule of each change."""
        self._step_s = step_s
        self._now_s = 0
        self.autoscaler = Autoscaler(self.settings)

    def change_leader(self) -> None:
        """Keep only what is replicated."""
        self.autoscaler = Autoscaler(self.settings)
        self.scale = PoolScale.from_proto(self.scale.to_proto())

    def run(self, seconds: int, load: float | None, **extra: float) -> Decision:
        """Offer `load` concurrent tasks, or no metrics for None. Return the last decision."""
        for _ in range(0, seconds, self._step_s):
            fleet, metrics = self.fleet or Fleet(self.scale.desired), {}
            if load is not None:
                busy = min(load, fleet.ready * 10)
                metrics = {"busy_slots": busy, "queue_depth": load - busy, "healthy_instances": fleet.ready}
                metrics |= {"slot_utilization": 10 * busy / (fleet.ready or 1), **extra}
            seen = ScalingInputs(
                self._now_s, START_MS + self._now_s * 1_000, metrics, fleet, self.forecast, around=self.around
            )
            decision = self.autoscaler.decide(self.scale, seen)
            if self.autoscaler.should_record(self.scale, decision, self._now_s):
                self.scale = self.scale.apply(decision)
            if decision.after != decision.before:
                self.changes.append((self._now_s, decision.after, decision.rule))
            self._now_s += self._step_s
        return decision
