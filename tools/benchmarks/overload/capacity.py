"""Search for the highest rate that a server sustains."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from tools.benchmarks.turn.systems import TurnError

FIRST_RATE_PER_S = 10.0
RATE_PER_S_MIN = 1.0
STEP = 1.45
"""Two bisections narrow this to 10 %, so a search from a good first rate takes four trials."""


async def find_capacity(sustains: Callable[[float], Awaitable[bool]], *, tolerance: float) -> float:
    """Return a sustained rate, once one that is higher by at most the share `tolerance` was not. Raises TurnError."""
    good_per_s = 0.0
    bad_per_s = math.inf
    rate_per_s = FIRST_RATE_PER_S
    while bad_per_s > good_per_s * (1 + tolerance):
        if rate_per_s < RATE_PER_S_MIN:
            raise TurnError(f"not even {bad_per_s:.1f} turns a second were served in time; stop other programs")
        if await sustains(rate_per_s):
            good_per_s = rate_per_s
        else:
            bad_per_s = rate_per_s

        if not good_per_s:
            rate_per_s /= STEP
        elif bad_per_s == math.inf:
            rate_per_s *= STEP
        else:
            rate_per_s = math.sqrt(good_per_s * bad_per_s)
    return good_per_s
