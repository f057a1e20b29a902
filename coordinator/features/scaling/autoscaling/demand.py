"""Estimate a pool's demand, in slots, from its metrics. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from coordinator.features.monitoring.expression import parse
from coordinator.features.monitoring.provider import PROVIDER_SLOW
from coordinator.features.scaling.autoscaling.headroom import BurstMeter, Headroom
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.autoscaling.windows import MeanWindow, PeakWindow
from coordinator.features.tasks.model import CLASSES, DEFAULT_PRIORITY

BACKLOG_DRAIN_S = 30.0
"""A backlog counts as the slots that would clear it in this time. 3,000 tasks of 0.1 s need 10 slots, not 3,000."""
ACTIVE_SLOTS_MIN = 0.01
"""The demand of a pool whose tasks are too short to appear in a sample. It keeps the last instance running."""
DEFAULT_STARTUP_S = 30.0
"""Assumed until the provisioner has started an instance."""
BURST_MEMORY_FACTOR = 3
"""Bursts are remembered for this many scale-in cooldowns: 15 minutes by default."""
_SLOW = parse(PROVIDER_SLOW, "pool")


class Demand(NamedTuple):
    """Slots needed, over several periods."""

    current: float
    burst: float
    stable: float
    occupied: float
    """`current` plus tasks that hang or that a provider throttles. They justify no new instance, but hold slots."""
    peak: float
    """The highest mean of `occupied` over half a scale-in cooldown. A longer period trails a falling load."""
    long_peak: float
    """The same over a whole cooldown, which bridges the pauses of a bursty load."""
    headroom: Headroom
    observed_s: float
    """The time covered by samples without a gap."""
    resident_size: int
    """The instances that resident programs need for their memory. They use no slots."""
    resident_size_peak: float
    """Its maximum over a scale-in cooldown."""


class DemandTracker:
    """Estimates demand from a series of samples without gaps."""

    def __init__(self, settings: PoolScalingSettings, now_s: float) -> None:
        self._started_s = now_s
        self._burst = MeanWindow(settings.window_s / 10)
        self._stable = MeanWindow(settings.window_s)
        self._occupied = MeanWindow(settings.window_s)
        self._peak = PeakWindow(settings.scale_in_cooldown_s / 2)
        self._long_peak = PeakWindow(settings.observation_s)
        self._resident_peak = PeakWindow(settings.observation_s)
        self._detection_s = settings.window_s / 10
        self._bursts = BurstMeter(BURST_MEMORY_FACTOR * settings.observation_s, now_s)
        self._urgency = PeakWindow(BURST_MEMORY_FACTOR * settings.observation_s)
        self._sla_s = CLASSES[DEFAULT_PRIORITY].sla_s

    def add(self, now_s: float, metrics: Mapping[str, float], startup_s: float) -> Demand:
        """Add a sample, which must contain busy_slots and queue_depth."""
        busy, waiting = metrics["busy_slots"], metrics["queue_depth"]
        backlog = waiting * min(1.0, metrics.get("service_time", float("inf")) / 1_000 / BACKLOG_DRAIN_S)
        hanging = metrics.get("tasks_stuck", 0.0)
        if _SLOW.evaluate(metrics):  # If nothing completes, the younger calls will go unanswered too.
            hanging = max(hanging, metrics["gpt_calls_unanswered"] if metrics.get("tasks_completed") else busy)
        throttled = min(busy, metrics.get("throttled_slots", 0.0) + hanging)
        if "sla_time" in metrics:
            self._sla_s = -self._urgency.add(now_s, -metrics["sla_time"] / 1_000)
        refused = 0.0
        if metrics.get("elastic_instances"):
            refused = metrics.get("refusal_rate", 0) * metrics.get("service_time", 0) / 1_000  # Little's law.
        served = busy + refused
        if self._sla_s < BACKLOG_DRAIN_S:
            # A full pool hides how much is offered, and these tasks cannot wait until the backlog shows it.
            served = max(served, metrics.get("request_rate", 0) * metrics.get("service_time", 0) / 1_000)
        # The same share of the backlog would be throttled if it ran.
        current = min(served + backlog, busy + waiting + refused) * (1 - throttled / busy if throttled else 1)
        if waiting or metrics.get("request_rate"):
            current = max(current, ACTIVE_SLOTS_MIN)
        occupied = current + throttled
        mean = self._occupied.add(now_s, occupied)
        peak, long_peak = self._peak.add(now_s, mean), self._long_peak.add(now_s, mean)
        burst, stable = self._burst.add(now_s, current), self._stable.add(now_s, current)
        lead_s = (startup_s or DEFAULT_STARTUP_S) + self._detection_s
        headroom = self._bursts.add(now_s, current, stable, lead_s, self._sla_s)
        # Only a running instance shows how many residents fit, so any that wait need at least one.
        size = math.ceil(
            max(round(metrics.get("resident_instances", 0), 6), min(1, metrics.get("residents_waiting", 0)))
        )
        observed_s, size_peak = now_s - self._started_s, self._resident_peak.add(now_s, size)
        return Demand(current, burst, stable, occupied, peak, long_peak, headroom, observed_s, size, size_peak)
