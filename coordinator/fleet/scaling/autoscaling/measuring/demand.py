"""Estimate a pool's demand, in slots, from its metrics. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.provider import PROVIDER_SLOW
from coordinator.fleet.scaling.autoscaling.measuring.headroom import BurstMeter, Headroom
from coordinator.fleet.scaling.autoscaling.measuring.load import BACKLOG_DRAIN_S
from coordinator.fleet.scaling.autoscaling.measuring.windows import MeanWindow, PeakWindow
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY

ACTIVE_SLOTS_MIN = 0.01
"""The demand of a pool whose tasks are too short to appear in a sample. It keeps the last instance running."""
DEFAULT_STARTUP_S = 30.0
"""The assumed start-up time of an instance, until the provisioner has started one."""
BURST_MEMORY_FACTOR = 3
"""Bursts are remembered for this many scale-in cooldowns: 15 minutes by default."""
_SLOW = parse(PROVIDER_SLOW, "pool")


class Demand(NamedTuple):
    """The number of slots that a pool's tasks need, now and over several recent periods."""

    current: float
    """The slots needed in the latest sample."""
    burst: float
    """The mean of the slots needed over the last `burst_window_s`."""
    lasting: float
    """The fewest slots needed over the last two `burst_window_s`."""
    stable: float
    """The mean of the slots needed over the last `window_s`."""
    tasks: float
    """`higher_mean` as a number of tasks, which in an elastic pool is not the same."""
    occupied: float
    """`current` plus tasks that hang or that a provider throttles. They justify no new instance, but hold slots."""
    peak: float
    """The highest mean of `occupied` over half a scale-in cooldown. A longer period trails a falling load."""
    long_peak: float
    """The highest mean of `occupied` over a whole scale-in cooldown, which bridges the pauses of a bursty load."""
    long_mean: float
    """The mean of `occupied` over a whole scale-in cooldown."""
    highest: float
    """The highest `current` over a whole scale-in cooldown."""
    headroom: Headroom
    observed_s: float
    """The time covered by samples without a gap."""
    resident_size: int
    """The instances that resident programs need for their memory. They use no slots."""
    resident_size_peak: float
    """The highest `resident_size` over a scale-in cooldown."""

    @property
    def higher_mean(self) -> float:
        """The larger of the two mean demands: `burst` while the load rises, and `stable` while it falls."""
        return max(self.stable, self.burst)

    @property
    def has_stalled_tasks(self) -> bool:
        """Whether some tasks hang or are throttled."""
        return self.occupied != self.current


class DemandTracker:
    """Estimates demand from a series of samples without gaps."""

    def __init__(self, settings: PoolScalingSettings, now_s: float) -> None:
        self._started_s = now_s
        self._burst = MeanWindow(settings.burst_window_s)
        self._stable = MeanWindow(settings.window_s)
        self._lasting = PeakWindow(2 * settings.burst_window_s)
        self._burst_tasks = MeanWindow(settings.burst_window_s)
        self._stable_tasks = MeanWindow(settings.window_s)
        self._occupied = MeanWindow(settings.window_s)
        self._peak = PeakWindow(settings.scale_in_cooldown_s / 2)
        self._long_peak = PeakWindow(settings.observation_s)
        self._long_mean = MeanWindow(settings.observation_s)
        self._highest = PeakWindow(settings.observation_s)
        self._resident_peak = PeakWindow(settings.observation_s)
        self._detection_s = settings.burst_window_s
        self._bursts = BurstMeter(BURST_MEMORY_FACTOR * settings.observation_s, now_s)
        self._urgency = PeakWindow(BURST_MEMORY_FACTOR * settings.observation_s)
        self._sla_s = CLASSES[DEFAULT_PRIORITY].sla_s

    def add(
        self,
        now_s: float,
        metrics: Mapping[str, float],
        *,
        startup_s: float,
        slots_for: Callable[[float], float],
        slots_used: float = 0.0,
    ) -> Demand:
        """Add a sample, which must contain busy_slots and queue_depth.

        Args:
            slots_for: Converts the sample's tasks to slots.
            slots_used: The instances that the tasks of an elastic pool were measured to use.
        """
        if "sla_time" in metrics:
            # The strictest recent SLA counts. The peak of the negated values is their minimum.
            self._sla_s = -self._urgency.add(now_s, -metrics["sla_time"] / 1_000)
        stalled = _stalled_tasks(metrics)
        # The same share of the backlog would stall if it ran.
        working_share = 1 - stalled / metrics["busy_slots"] if stalled else 1.0
        wanted_tasks = _wanted_tasks(metrics, self._sla_s)
        wanted_slots = slots_for(wanted_tasks)
        current = working_share * wanted_slots
        if not metrics.get("tasks_stuck"):
            # A task that waits for a provider uses nothing, so what is used is the others'. One that hangs may spin.
            current = max(current, min(slots_used, wanted_slots))
        if metrics["queue_depth"] or metrics.get("request_rate"):
            current = max(current, ACTIVE_SLOTS_MIN)
        occupied = current
        if stalled:
            stalled_slots = stalled * (wanted_slots / wanted_tasks)
            occupied = max(current, working_share * wanted_slots + stalled_slots)

        tasks = working_share * wanted_tasks
        stable = self._stable.add(now_s, current)
        mean_occupied = self._occupied.add(now_s, occupied)
        lead_s = (startup_s or DEFAULT_STARTUP_S) + self._detection_s
        resident_size = _resident_size(metrics)
        return Demand(
            current=current,
            burst=self._burst.add(now_s, current),
            lasting=-self._lasting.add(now_s, -current),
            stable=stable,
            tasks=max(self._burst_tasks.add(now_s, tasks), self._stable_tasks.add(now_s, tasks)),
            occupied=occupied,
            peak=self._peak.add(now_s, mean_occupied),
            long_peak=self._long_peak.add(now_s, mean_occupied),
            long_mean=self._long_mean.add(now_s, occupied),
            highest=self._highest.add(now_s, current),
            headroom=self._bursts.add(now_s, current, stable, lead_s=lead_s, sla_s=self._sla_s),
            observed_s=now_s - self._started_s,
            resident_size=resident_size,
            resident_size_peak=self._resident_peak.add(now_s, resident_size),
        )


def _stalled_tasks(metrics: Mapping[str, float]) -> float:
    """Return the running tasks that hang or are throttled."""
    busy = metrics["busy_slots"]
    hanging = metrics.get("tasks_stuck", 0.0)
    if _SLOW.evaluate(metrics):
        # If nothing completes, the younger calls will go unanswered too.
        unanswered = metrics["gpt_calls_unanswered"] if metrics.get("tasks_completed") else busy
        hanging = max(hanging, unanswered)
    return min(busy, metrics.get("throttled_slots", 0.0) + hanging)


def _wanted_tasks(metrics: Mapping[str, float], sla_s: float) -> float:
    """Return how many of the running, waiting and refused tasks should run at once now."""
    busy = metrics["busy_slots"]
    waiting = metrics["queue_depth"]
    refused = _slots_for_rate(metrics, "refusal_rate") if metrics.get("elastic_instances") else 0.0
    offered = busy + refused
    if sla_s < BACKLOG_DRAIN_S:
        # A full pool hides how much is offered, and these tasks cannot wait until the backlog shows it.
        offered = max(offered, _slots_for_rate(metrics, "request_rate"))

    # While the service time is unknown, each waiting task counts as a whole slot.
    service_s = metrics.get("service_time", math.inf) / 1_000
    backlog = waiting * min(1.0, service_s / BACKLOG_DRAIN_S)
    all_tasks = busy + waiting + refused
    return min(offered + backlog, all_tasks)


def _slots_for_rate(metrics: Mapping[str, float], rate_metric: str) -> float:
    """Convert a rate of tasks to busy slots by Little's law: 5 tasks a second that take 2 s each use 10 slots."""
    return metrics.get(rate_metric, 0) * metrics.get("service_time", 0) / 1_000


def _resident_size(metrics: Mapping[str, float]) -> int:
    measured = round(metrics.get("resident_instances", 0), 6)  # A rounding error must not add an instance.
    # Only a running instance shows how many residents fit, so any that wait need at least one.
    for_waiting = min(1, metrics.get("residents_waiting", 0))
    return math.ceil(max(measured, for_waiting))
