"""Estimate a pool's demand, in slots, from its metrics. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.autoscaling.windows import MeanWindow, PeakWindow

BACKLOG_DRAIN_S = 30.0
"""A backlog counts as the slots that would clear it in this time. 3,000 tasks of 0.1 s need 10 slots, not 3,000."""
ACTIVE_SLOTS_MIN = 0.01
"""The demand of a pool whose tasks are too short to appear in a sample. It keeps the last instance running."""


class Demand(NamedTuple):
    """Slots needed, over several periods."""

    current: float
    burst: float
    stable: float
    occupied: float
    """`current` plus tasks that a provider throttles. Those justify no new instance, but still need their slots."""
    peak: float
    """The highest mean of `occupied` over half a scale-in cooldown. A longer period trails a falling load."""
    observed_s: float
    """The time covered by samples without a gap."""


class DemandTracker:
    """Averages an unbroken series of samples."""

    def __init__(self, settings: PoolScalingSettings, now_s: float) -> None:
        self._started_s = now_s
        self._burst = MeanWindow(settings.window_s / 10)
        self._stable = MeanWindow(settings.window_s)
        self._occupied = MeanWindow(settings.window_s)
        self._peak = PeakWindow(settings.scale_in_cooldown_s / 2)

    def add(self, now_s: float, metrics: Mapping[str, float]) -> Demand:
        """Add a sample, which must contain busy_slots and queue_depth."""
        busy, waiting = metrics["busy_slots"], metrics["queue_depth"]
        backlog = waiting * min(1.0, metrics.get("service_time", float("inf")) / 1_000 / BACKLOG_DRAIN_S)
        throttled = min(busy, metrics.get("throttled_slots", 0.0))
        # The same share of the backlog would be throttled if it ran.
        current = (busy + backlog) * (1 - throttled / busy if throttled else 1)
        if waiting or metrics.get("request_rate"):
            current = max(current, ACTIVE_SLOTS_MIN)
        occupied = current + throttled
        peak = self._peak.add(now_s, self._occupied.add(now_s, occupied))
        burst, stable = self._burst.add(now_s, current), self._stable.add(now_s, current)
        return Demand(current, burst, stable, occupied, peak, now_s - self._started_s)
