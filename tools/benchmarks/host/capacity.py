"""Find the rate of requests that keeps the machine as busy as intended. Pure, apart from the probes it is given."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from statistics import median

FIRST_RATE_PER_S = 5.0
"""Half of a slow machine carries little more, and a probe that overloads it spoils the next ones."""
RATE_PER_S_MAX = 200.0
"""One process sends all requests. On a large machine, it would be the limit."""
GROWTH_MAX = 4.0
"""The first probes add little to the idle use, so their noise must not send the next one far beyond the capacity."""
PROBES_MAX = 8
TOLERANCE = 0.1
"""The search ends when a probe changes the rate by less than this share."""
IDLE_SHARE_MAX = 0.7
NEARLY_FULL_SHARE = 0.8


def half_of_capacity(idle_share: float) -> float:
    """Return how busy the machine is when requests take half of what an idle cluster leaves."""
    return idle_share + (1 - idle_share) / 2


def third_of_capacity(idle_share: float) -> float:
    """Return how busy the machine is when requests take a third of what an idle cluster leaves."""
    return idle_share + (1 - idle_share) / 3


async def find_rate(busy_at: Callable[[float], Awaitable[float]], *, idle_share: float, wanted_share: float) -> float:
    """Return the requests a second that make the machine `wanted_share` busy. Raises RuntimeError.

    `busy_at` offers a rate, and returns how busy the machine was. It does not say what became of the requests.
    """
    if idle_share > IDLE_SHARE_MAX:
        raise RuntimeError(f"the machine is {100 * idle_share:.0f} % busy without any request; stop other programs")
    rate_per_s = FIRST_RATE_PER_S
    too_light_per_s: list[float] = []
    too_heavy_per_s: list[float] = []
    for _ in range(PROBES_MAX):
        # A request costs less at a higher rate, because more is batched. So one straight line is not enough.
        added_share = await busy_at(rate_per_s) - idle_share
        wanted_added_share = wanted_share - idle_share
        factor = wanted_added_share / max(added_share, wanted_added_share / GROWTH_MAX)
        probed_per_s = rate_per_s
        rate_per_s = min(RATE_PER_S_MAX, factor * probed_per_s)
        if abs(rate_per_s / probed_per_s - 1) < TOLERANCE:
            return rate_per_s
        (too_light_per_s if factor > 1 else too_heavy_per_s).append(probed_per_s)
    if too_light_per_s and too_heavy_per_s:  # The host's speed keeps changing, and the rate lies between these.
        return (median(too_light_per_s) + median(too_heavy_per_s)) / 2
    # Another program would make the rate too low, which makes the faults easy and the run take hours.
    raise RuntimeError(f"the machine's CPU use did not follow the load in {PROBES_MAX} probes; stop other programs")
