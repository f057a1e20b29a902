"""Exponential buckets, as in DDSketch and Prometheus's native histograms. Counts merge by addition. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping
from itertools import accumulate

BUCKETS_PER_DOUBLING = 16
"""The middle of a bucket is within 2 ** (1 / 32), or 2.2%, of each of its values."""
BUCKET_MAX = 35 * BUCKETS_PER_DOUBLING
"""2 ** 35 ms is over a year."""
PERCENTS = (50, 95, 99)

Observations = Counter[tuple[str, str, str, int]]
"""Counts by metric, pool, class and bucket."""


def bucket_of(duration_ms: float) -> int:
    """Return a finite duration's bucket. The first holds everything up to 1 ms."""
    return min(math.ceil(math.log2(max(1, duration_ms)) * BUCKETS_PER_DOUBLING), BUCKET_MAX)


def percentiles_ms(counts: Mapping[int, int]) -> list[float]:
    """Return the durations at `PERCENTS` of a histogram that is not empty, by nearest rank."""
    buckets = sorted(counts)
    ranks = list(accumulate(counts[each] for each in buckets))
    found = (buckets[bisect_left(ranks, ranks[-1] * percent / 100)] for percent in PERCENTS)
    return [float(f"{2 ** ((each - 0.5) / BUCKETS_PER_DOUBLING):.4g}") if each else 1.0 for each in found]
