"""Convert a demand in slots to a number of instances.

The tasks of an elastic pool differ too much in cost to be counted. There, a whole instance is one slot.
"""

from __future__ import annotations

import math

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.measuring.capacity import CapacityMeter
from coordinator.fleet.scaling.autoscaling.measuring.demand import Demand
from coordinator.fleet.scaling.autoscaling.measuring.headroom import PEAK_FACTOR_MAX
from coordinator.fleet.scaling.autoscaling.measuring.load import LoadMeter

DEFAULT_SLOTS = 10.0
"""Assumed slots per instance until one reports."""
ELASTIC_HEADROOM_FACTOR_MAX = 2.0
"""The cap on demand plus burst headroom, as a multiple of mean demand, in an elastic pool whose bursts have ended.

Such a pool needs less headroom, because a full instance still takes a burst of tasks, and only runs them more slowly.
"""
_ROUNDING_MARGIN = 1e-9
"""Subtracted before rounding a size up, so that a floating-point error in a running sum does not add an instance."""


class Sizer:
    """Converts tasks to demand, and demand to a number of instances."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._settings = settings
        self._capacity = CapacityMeter(settings)
        self._load = LoadMeter(settings)
        self._tasks_max = DEFAULT_SLOTS
        """The tasks that an instance may run at once."""
        self.is_elastic = False
        """Whether the size follows the instances' utilization, because the app does not name their slots."""

    @property
    def slots_each(self) -> float:
        """The demand that fills one instance."""
        return 1.0 if self.is_elastic else self._tasks_max

    @property
    def unit(self) -> str:
        """What operators call the slots."""
        return "instances" if self.is_elastic else "slots"

    @property
    def tasks_each(self) -> float:
        """How many tasks fill one instance, as far as that is known."""
        return min(self._tasks_max, self._capacity.tasks_by_utilization, self._capacity.tasks_by_memory)

    @property
    def is_utilization_measured(self) -> bool:
        """Whether the pool is elastic, and busy enough for its utilization to decide."""
        return self._load.instances_needed is not None

    @property
    def slots_used(self) -> float:
        """The instances that the tasks of an elastic pool have lately used; 0 in another pool."""
        return self._load.instances_used

    def observe(self, seen: ScalingInputs) -> None:
        """Update the measurements from the latest metrics."""
        if seen.metrics.get("elastic_instances"):
            self.is_elastic = self._settings.is_tracking
        elif seen.metrics.get("slots") and self.is_elastic:
            # The app sets its slot count since its latest release, so forget what was measured.
            self.is_elastic = False
            self._capacity = CapacityMeter(self._settings)
            self._load = LoadMeter(self._settings)
        if self.is_elastic:
            self._capacity.add(seen.now_s, seen.metrics, seen.fleet.ready)
            self._load.add(seen.now_s, seen.metrics, seen.fleet.ready)
        if seen.fleet.slots_each:
            self._tasks_max = seen.fleet.slots_each

    def slots_for(self, tasks: float) -> float:
        """Return the demand of the pool's present load, which would run so many tasks at once."""
        if not self.is_elastic:
            return tasks
        if self._load.instances_needed is None:
            return max(self._load.instances_used, tasks / self.tasks_each)
        return max(self._load.instances_needed, tasks / min(self._tasks_max, self._capacity.tasks_by_memory))

    def slots_for_forecast(self, tasks: float) -> float:
        """Return the demand that so many running tasks would make."""
        return tasks / self.tasks_each if self.is_elastic else tasks

    def instances_for(self, slots: float) -> int:
        """Return the size at which so many busy slots meet the target utilization."""
        busy_slots_each = self.slots_each * self._settings.target_percent / 100
        return math.ceil(slots / busy_slots_each - _ROUNDING_MARGIN)

    def with_headroom(self, mean: float, demand: Demand) -> float:
        """Return the slots for a mean demand and its bursts."""
        slots = demand.headroom.slots_for(mean)
        if not self.is_elastic:
            return slots
        # Without room for the latest bursts, the pool would shrink between them and grow again.
        slots_max = max(ELASTIC_HEADROOM_FACTOR_MAX * mean, PEAK_FACTOR_MAX * demand.highest)
        return min(slots, slots_max)

    def describe(self, label: str, slots: float, size: int) -> str:
        """Return a reason such as "mean demand 17.0 of 20 slots, target 70%"."""
        target = f", target {self._settings.target_percent:g}%" if self._settings.is_tracking else ""
        # A running sum can end just below zero, which would print as -0.0.
        return f"{label} demand {abs(slots):.1f} of {size * self.slots_each:.0f} {self.unit}{target}"
