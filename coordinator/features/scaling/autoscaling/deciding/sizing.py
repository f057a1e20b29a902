"""Convert a demand in slots to a number of instances."""

from __future__ import annotations

import math

from coordinator.common.config.scaling import PoolScalingSettings
from coordinator.features.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.features.scaling.autoscaling.measuring.capacity import CapacityMeter
from coordinator.features.scaling.autoscaling.measuring.headroom import Headroom

DEFAULT_SLOTS = 10.0
"""Assumed slots per instance until one reports."""
MEASURED_HEADROOM_FACTOR_MAX = 2.0
"""The cap on demand plus burst headroom, as a multiple of mean demand, in a pool with a measured capacity.

Such a pool needs less headroom, because an instance can exceed its measured capacity in a burst, unlike its slots.
"""
_ROUNDING_MARGIN = 1e-9
"""Subtracted before rounding a size up, so that a floating-point error in a running sum does not add an instance."""


class Sizer:
    """Converts demand to a number of instances, using each instance's slots or, if lower, its measured capacity."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._settings = settings
        self.capacity = CapacityMeter(settings)
        self.slots_each = DEFAULT_SLOTS

    @property
    def is_measured(self) -> bool:
        """Whether `slots_each` is a measured capacity, because CPU, threads or memory run out before the slots do."""
        return self.slots_each == self.capacity.tasks_each

    def observe(self, seen: ScalingInputs) -> None:
        """Update `slots_each`, the number of tasks that fill one instance, from the latest metrics."""
        if seen.metrics.get("elastic_instances"):
            if self._settings.is_tracking:
                self.capacity.add(seen.now_s, seen.metrics, seen.fleet.ready)
        elif seen.metrics.get("slots"):
            # The app sets its slot count, perhaps since its latest release, so forget what was measured.
            self.capacity = CapacityMeter(self._settings)
        if seen.fleet.slots_each:
            self.slots_each = min(seen.fleet.slots_each, self.capacity.tasks_each)

    def instances_for(self, slots: float) -> int:
        """Return the size at which so many busy slots meet the target utilization."""
        busy_slots_each = self.slots_each * self._settings.target_percent / 100
        return math.ceil(slots / busy_slots_each - _ROUNDING_MARGIN)

    def with_headroom(self, mean: float, headroom: Headroom) -> float:
        """Return the slots for a mean demand and its bursts."""
        slots = headroom.slots_for(mean)
        if self.is_measured:
            return min(slots, MEASURED_HEADROOM_FACTOR_MAX * mean)
        return slots

    def describe(self, label: str, slots: float, size: int) -> str:
        """Return a reason such as "mean demand 17.0 of 20 slots, target 70%"."""
        target = f", target {self._settings.target_percent:g}%" if self._settings.is_tracking else ""
        unit = "tasks that fit" if self.is_measured else "slots"
        # A running sum can end just below zero, which would print as -0.0.
        return f"{label} demand {abs(slots):.1f} of {size * self.slots_each:.0f} {unit}{target}"
