"""Sliding windows over regularly spaced samples."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import NamedTuple


class TimedValue(NamedTuple):
    """A sampled value, with its time in seconds."""

    at_s: float
    value: float


class MeanWindow:
    """The mean of the last `length_s` seconds."""

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._samples: deque[TimedValue] = deque()
        self._total = 0.0

    def add(self, now_s: float, value: float) -> float:
        """Add a sample and return the mean."""
        samples = self._samples
        while samples and samples[0].at_s <= now_s - self._length_s:
            self._total -= samples.popleft().value
        samples.append(TimedValue(now_s, value))
        self._total += value
        return self._total / len(samples)


class MedianWindow:
    """The median of the last `length_s` seconds."""

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._samples: deque[TimedValue] = deque()

    def add(self, now_s: float, value: float) -> float:
        """Add a sample and return the median."""
        samples = self._samples
        while samples and samples[0].at_s <= now_s - self._length_s:
            samples.popleft()
        samples.append(TimedValue(now_s, value))
        return median_low(sample.value for sample in samples)


class ChangeWindow:
    """The change of a value over the last `length_s` seconds."""

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._samples: deque[TimedValue] = deque()

    def add(self, now_s: float, value: float) -> float:
        """Add a sample and return the change."""
        samples = self._samples
        samples.append(TimedValue(now_s, value))
        while len(samples) > 1 and samples[1].at_s <= now_s - self._length_s:
            samples.popleft()
        return value - samples[0].value


class PeakWindow:
    """The maximum of the last `length_s` seconds."""

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._samples: deque[TimedValue] = deque()
        """The samples that can still be the maximum, oldest first. Invariant: their values decrease."""

    def add(self, now_s: float, value: float) -> float:
        """Add a sample and return the maximum."""
        samples = self._samples
        while samples and samples[-1].value <= value:
            samples.pop()
        while samples and samples[0].at_s <= now_s - self._length_s:
            samples.popleft()
        samples.append(TimedValue(now_s, value))
        return samples[0].value
