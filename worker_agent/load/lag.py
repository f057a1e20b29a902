"""Decide how many attempts may run while an event loop lags.

Utilization says how near a loop is to its capacity, and lag says how far beyond. A turn passes through its loops dozens
of times before its first token, so a lag of 50 ms already costs it a second.

Invariant: the limit ends with the lag, whether or not any task finishes, so it cannot get stuck. It does not depend on
how long tasks or models take.
"""

from __future__ import annotations

import asyncio

# The lag that is tolerated.
WORKER_LAG_WITH_P0_S = 0.015
"""P0 has its own handler process, but shares the worker's loop."""
WORKER_LAG_S = 0.04
OWNER_LAG_S = 0.06
"""Of the same loop, for the tasks that it owns. It is higher, so that tasks first go to other instances."""
HANDLER_LAG_S = 0.1
"""A round trip. Paced text comes in bursts, so a loop that keeps up can already take half of this."""

SAMPLE_S = 0.06
"""It does not divide the tick on which text is paced, so the samples meet every phase of that."""
SAMPLE_WEIGHT = 0.2
SAMPLE_PRESSURE_MAX = 4.0
"""A sample counts as no more than this. One stall, such as a garbage collection, then leaves the pressure below 1."""
CALM_PRESSURE = 0.25
"""Below this there is no limit."""
STEP_SHARE = 0.03
STEP_ATTEMPTS = 2
"""At a pressure of 0.5, each sample allows this share of the running attempts more, and this many on top."""
SHRINK_SHARE = 0.02
"""At a pressure of 2, each sample takes half of this share away, which is 15 % a second. That is slower than replies
end, so the turns that were accepted into the queue keep starting."""
UNUSED_STEPS_MAX = 2
"""A freed slot takes a few samples to fill again. Any more unused room would later let a burst in."""
ATTEMPTS_TO_BLAME = 100
"""Fewer attempts answer for only a part of a worker's lag. However long that is, a quarter of these may run."""


class Lag:
    """The recent lag of one event loop. Pure."""

    def __init__(self) -> None:
        self.pressure = 0.0
        """The lag as a multiple of what is tolerated."""

    def observe(self, lag_s: float, *, tolerated_s: float) -> None:
        """Take a sample."""
        sample = min(lag_s / tolerated_s, SAMPLE_PRESSURE_MAX)
        self.pressure += SAMPLE_WEIGHT * (sample - self.pressure)


def blame_attempts(worker_pressure: float, *, running: int) -> float:
    """Return the part of the pressure on a worker's own loop that its attempts must relieve. Pure.

    That loop also makes TLS handshakes, refuses turns and replicates. The fewer attempts are left, the less it would
    help to stop those too, and a crowd at the door would then have nobody served.
    """
    return worker_pressure * min(1.0, running / ATTEMPTS_TO_BLAME)


class RunningLimit:
    """How many attempts of one pool may run. It grows below a pressure of 1, and shrinks above. Pure."""

    def __init__(self) -> None:
        self._limit: float | None = None

    def update(self, pressure: float, *, running: int, running_min: int) -> int | None:
        """Return the limit until the next sample, or None for any number."""
        if pressure < CALM_PRESSURE:
            self._limit = None
            return None
        step = STEP_ATTEMPTS + STEP_SHARE * running
        limit = running if self._limit is None else min(self._limit, running + UNUSED_STEPS_MAX * step)
        if pressure < 1:
            limit += step * (1 / pressure - 1)
        else:
            limit -= SHRINK_SHARE * limit * (1 - 1 / pressure)
        self._limit = max(running_min, limit)
        return round(self._limit)


async def sample_own_lag_s() -> float:
    """Sleep until the next sample, and return how late the running loop was."""
    loop = asyncio.get_running_loop()
    due_s = loop.time() + SAMPLE_S
    await asyncio.sleep(SAMPLE_S)
    return max(0.0, loop.time() - due_s)
