"""Square-root staffing: keep spare slots for the bursts that arrive faster than an instance starts. No I/O.

    slots = mean demand + DEVIATIONS * sqrt(variance) * lead / (lead + SLA)

The lead time is the measured start-up time plus the time to detect a burst. The variance is that of demand around the
mean that was known one lead time earlier, so a slow start sees more of it. For Poisson arrivals it equals the mean,
which gives the classic rule (Halfin and Whitt, 1981). The last factor is the part of a burst that cannot wait for new
instances: nearly all for a class with an SLA of 0.2 s, and a tenth for one with 300 s.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from coordinator.fleet.scaling.autoscaling.measuring.windows import PeakWindow, TimedValue

DEVIATIONS = 2.1
SKEW_MAX = 3.0
"""Caps the upward variance at this multiple of the downward one, so that a step or a ramp does not count as bursts."""
PEAK_FACTOR_MAX = 1.25
"""Headroom never raises the slots above this multiple of the highest recent demand."""


class Headroom(NamedTuple):
    """The spare slots that a pool's bursts call for."""

    stddev: float
    spare: float
    slots_max: float

    def slots_for(self, mean: float) -> float:
        """Return the slots that a mean demand needs. An idle pool needs none."""
        return min(mean + self.spare, self.slots_max) if mean > 1e-9 else 0.0


class BurstMeter:
    """Measures the variance of an unbroken series of samples, forgetting them with the time constant `memory_s`."""

    def __init__(self, memory_s: float, now_s: float) -> None:
        self._memory_s = memory_s
        self._sampled_s = now_s
        self._means: deque[TimedValue] = deque()
        self._highest = PeakWindow(memory_s)
        # Decaying sums: of the squared errors above the mean, of those below it, and of the number of samples.
        self._rises = 0.0
        self._falls = 0.0
        self._weight = 0.0

    def add(self, now_s: float, demand: float, mean: float, *, lead_s: float, sla_s: float) -> Headroom:
        """Add a sample of the demand and of its moving average."""
        self._means.append(TimedValue(now_s, mean))
        # The instances that are ready now were started for the mean of one lead time ago.
        while len(self._means) > 1 and self._means[1].at_s <= now_s - lead_s:
            self._means.popleft()
        error = demand - self._means[0].value

        decay = math.exp((self._sampled_s - now_s) / self._memory_s)
        self._sampled_s = now_s
        self._rises = self._rises * decay + max(0.0, error) ** 2
        self._falls = self._falls * decay + min(0.0, error) ** 2
        self._weight = self._weight * decay + 1
        # Only rises cause waiting. Twice their share is the variance of a symmetric load with the same rises.
        stddev = math.sqrt(2 * min(self._rises, SKEW_MAX * self._falls) / self._weight)
        spare = DEVIATIONS * stddev * lead_s / (lead_s + sla_s)
        return Headroom(stddev, spare, PEAK_FACTOR_MAX * self._highest.add(now_s, demand))
