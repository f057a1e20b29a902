"""Injectable clocks, with distinct types for monotonic and wall time.

Intervals, leases and deadlines use monotonic time only. Wall time is for schedules and display. Monotonic time includes
system suspend; otherwise a lease would still look valid after a resume, long after another node took over.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, NewType, Protocol

from coordinator.common.model.errors import InvalidRequest

Monotonic = NewType("Monotonic", float)
"""Seconds on a monotonic clock. Readings are comparable only within one process."""

NO_LEASE = Monotonic(float("-inf"))
"""The expiry time of a lease that is not held: earlier than any reading."""

WallMs = NewType("WallMs", int)
"""Wall time, in milliseconds since 1970-01-01T00:00:00Z; may step in either direction."""

TIME_HEADER = "X-Time-Unix-Ms"
"""The wall clock in health responses. `Date` has only seconds, which is too coarse to compare clocks."""
UNSET_MS = WallMs(0)
"""The timestamp of something that has not happened."""
LEASE_MARGIN = 1.25
"""Whoever waits for another's lease to end waits this many times as long, because clocks differ in speed."""
CLOCK_OFFSET_WARN_S = 0.5
"""A wall clock this far from the masters' causes a warning."""
CLOCK_OFFSET_MAX_S = 5.0
"""A master whose wall clock is this far off gives up leadership and refuses to lead."""
CLOCK_STEP_MS_MIN = 10_000
"""A change of the cluster's time by this much is a step. A smaller one may be the difference between two leaders."""


def format_offset(offset_s: float) -> str:
    """Format a clock offset, for example "0.83 s ahead of" or "2400 s behind"."""
    amount = f"{abs(offset_s):.0f}" if abs(offset_s) >= 100 else f"{abs(offset_s):.3g}"
    return f"{amount} s {'ahead of' if offset_s > 0 else 'behind'}"


_CLOCK_BOOTTIME: int | None = getattr(time, "CLOCK_BOOTTIME", None)
"""The Linux monotonic clock that keeps running during suspend; None on other platforms."""

monotonic_s: Callable[[], float] = (
    time.monotonic if _CLOCK_BOOTTIME is None else partial(time.clock_gettime, _CLOCK_BOOTTIME)
)
"""Return monotonic seconds, including time in suspend where the platform supports it."""


class Clock(Protocol):
    """A daemon's time source. Controllers hold no clock and receive readings as arguments."""

    def monotonic(self) -> Monotonic:
        """Return monotonic time in seconds."""
        ...

    def wall_ms(self) -> WallMs:
        """Return Unix time in milliseconds."""
        ...


class SystemClock:
    """The clocks of the operating system."""

    # Bound directly, without a wrapper function, because running one task reads the clock about a hundred times.
    monotonic: Any = staticmethod(monotonic_s)

    def wall_ms(self) -> WallMs:
        return WallMs(time.time_ns() // 1_000_000)


class ManualClock:
    """A manually advanced clock for tests and simulations."""

    def __init__(self, monotonic_s: float = 1_000.0, wall_ms: int = 1_700_000_000_000) -> None:
        self._monotonic_s = monotonic_s
        self._wall_ms = wall_ms

    def monotonic(self) -> Monotonic:
        return Monotonic(self._monotonic_s)

    def wall_ms(self) -> WallMs:
        return WallMs(self._wall_ms)

    def advance(self, seconds: float) -> None:
        """Advance both clocks by a non-negative number of seconds."""
        if seconds < 0:
            raise ValueError(f"cannot advance a clock by {seconds} seconds; use at least 0")
        self._monotonic_s += seconds
        self._wall_ms += round(seconds * 1_000)

    def step_wall(self, seconds: float) -> None:
        """Step only the wall clock, in either direction."""
        self._wall_ms += round(seconds * 1_000)


def check_period(since_ms: int, until_ms: int) -> None:
    """Raise InvalidRequest unless these are the bounds of a period in Unix milliseconds, each 0 if it is open."""
    if not 0 <= since_ms <= (until_ms or since_ms) < 1 << 62:
        raise InvalidRequest(f"invalid period from {since_ms} to {until_ms} (Unix ms); the start must come first")
