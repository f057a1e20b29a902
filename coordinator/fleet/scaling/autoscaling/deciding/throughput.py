"""Average the measurements that show whether a scale-out helped, so that one noisy sample decides nothing."""

from __future__ import annotations

import math
from collections import defaultdict

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.deciding.scale_out_gain import PoolSample, Sides
from coordinator.fleet.scaling.autoscaling.measuring.windows import MeanWindow

KEEPING_UP_SHARE = 0.95
CATCH_UP_WINDOWS = 2
"""How long a pool must mostly keep up, in multiples of `window_s`, to end the evaluation of tracking's scale-outs."""


class ThroughputMeter:
    """Measures one pool's throughput, and whether it keeps up with the arriving tasks."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self.ready = 0
        self.grown_s = -math.inf
        """When an instance last became ready."""
        self.is_behind = False
        """Whether tasks wait or arrive faster than they end, either now or for most of the recent past."""
        self._latest = PoolSample.from_metrics(0, {})
        self._recent_busy = 0.0
        self._recent_busy_window = MeanWindow(settings.burst_window_s)
        self._mean_busy = 0.0
        self._mean_busy_window = MeanWindow(settings.window_s / 2)
        self._arrivals = MeanWindow(settings.window_s)
        self._behind = MeanWindow(CATCH_UP_WINDOWS * settings.window_s)

    def observe(self, seen: ScalingInputs) -> None:
        """Update the moving averages and `is_behind` from the pool's latest metrics."""
        if seen.fleet.ready > self.ready:
            self.grown_s = seen.now_s
        self.ready = seen.fleet.ready
        self._latest = PoolSample.from_metrics(self.ready, seen.metrics)
        self._recent_busy = self._recent_busy_window.add(seen.now_s, self._latest.busy)
        self._mean_busy = self._mean_busy_window.add(seen.now_s, self._latest.busy)

        arrivals_per_min = 60 * self._arrivals.add(seen.now_s, seen.metrics.get("request_rate", 0))
        completes_too_few = self._latest.completed_per_min < KEEPING_UP_SHARE * arrivals_per_min
        is_behind_now = seen.metrics["queue_depth"] > 0 or completes_too_few
        behind_share = self._behind.add(seen.now_s, float(is_behind_now))
        self.is_behind = is_behind_now or behind_share > 0.5

    def tracking_sample(self) -> PoolSample:
        """Return a throughput sample for target tracking, which reacts within seconds and so needs a short average."""
        size = self.ready if self._latest.is_elastic else self._recent_busy
        return self._latest._replace(size=max(1, size), busy=self._recent_busy)

    def rule_sample(self, sides: Sides) -> PoolSample:
        """Return a throughput sample for a threshold rule, with the operands (`sides`) of its condition."""
        return self._latest._replace(busy=self._mean_busy, sides=sides)


class SidesMeter:
    """Averages the operands of each comparison in one rule's condition."""

    def __init__(self, window_s: float) -> None:
        self.means: list[tuple[float, float] | None] = []
        self._highs = defaultdict[int, MeanWindow](lambda: MeanWindow(window_s))
        self._lows = defaultdict[int, MeanWindow](lambda: MeanWindow(window_s))

    def add(self, now_s: float, sides: Sides) -> None:
        """Add the current operands of each comparison, and update `means`."""
        self.means = []  # A baseline may still refer to the previous list.
        for index, operands in enumerate(sides):
            if operands is None:
                self.means.append(None)
                continue
            high, low = operands
            mean_high = self._highs[index].add(now_s, high)
            mean_low = self._lows[index].add(now_s, low)
            self.means.append((mean_high, mean_low))
