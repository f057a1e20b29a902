"""What the leader, or a simulation, tells the autoscaler in each round."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from coordinator.common.metrics.expression import Window
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import Surroundings

FORECAST_HORIZON_S = 900


class Fleet(NamedTuple):
    """Counts and averages of a pool's actual instances, which may differ from its desired size."""

    ready: int
    unmanaged: int = 0
    """Ready instances that were started by hand."""
    is_failing: bool = False
    """Whether the pool is short of instances because new ones fail to start."""
    slots_each: float = 0.0
    """Mean slots per instance; 0 if unknown."""
    startup_s: float = 0.0
    """The measured time until a new instance is ready; 0 if unknown."""


class ScalingInputs(NamedTuple):
    """The time, metrics and instance counts from which the autoscaler makes one decision for a pool."""

    now_s: float
    """Monotonic time, for averages and timers."""
    wall_ms: int
    """Unix time, for cooldowns, which outlive the process."""
    metrics: Mapping[str, float]
    """The pool's current metrics. Those without data are absent."""
    fleet: Fleet
    forecast: float | None = None
    """Busy slots expected after FORECAST_HORIZON_S; None if there is no model or it is in shadow mode."""
    window: Window | None = None
    """The recent history of the metrics. Without it, conditions see only `metrics`."""
    around: Surroundings = Surroundings()
