"""Search for a server's highest goodput."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tools.benchmarks.turn.systems import TurnError

RATE_PER_S_MIN = 0.1
STEP = 1.4
SERVED_SHARE = 0.9
"""A rate of which this much is goodput is below the peak, or close to it."""
OVERLOAD_STEP = 2.0
RATE_MULTIPLE_MAX = 3.5
"""The rates rise until they are so many times the best goodput. Under a mild overload, accepted turns wait longer than
under a heavy one, and more are late. So the first step without a gain does not mark the peak."""
COLLAPSED_SHARE = 0.5
"""A server that serves under this share of its best will not recover at a higher rate."""


async def find_capacity(goodput_at: Callable[[float], Awaitable[float]], *, first_rate_per_s: float) -> float:
    """Return the highest goodput, from rates that rise well beyond it. Raises TurnError.

    `goodput_at` offers a rate, and returns the goodput. Both are per second.
    """
    rate_per_s = first_rate_per_s
    best_per_s = await goodput_at(rate_per_s)

    # If the first rate is already too high, the peak may lie below it.
    lower_rate_per_s = rate_per_s
    while best_per_s < SERVED_SHARE * lower_rate_per_s:
        lower_rate_per_s /= STEP
        if lower_rate_per_s < RATE_PER_S_MIN:
            raise TurnError("hardly any turn was served in time; stop other programs")
        if lower_rate_per_s > best_per_s:
            best_per_s = max(best_per_s, await goodput_at(lower_rate_per_s))

    while rate_per_s < RATE_MULTIPLE_MAX * best_per_s:
        is_served = best_per_s >= SERVED_SHARE * rate_per_s
        rate_per_s *= STEP if is_served else OVERLOAD_STEP
        goodput_per_s = await goodput_at(rate_per_s)
        if goodput_per_s < COLLAPSED_SHARE * best_per_s:
            break
        best_per_s = max(best_per_s, goodput_per_s)
    return best_per_s
