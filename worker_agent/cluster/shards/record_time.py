"""Choose log record timestamps, which determine when request IDs expire. No I/O.

Replicas expire request IDs by log timestamps alone, so they all agree. Timestamps must therefore not outrun real time:
a wall clock that is an hour fast would expire an hour of IDs with one write, and those of the next hour immediately.

A timestamp never decreases, and advances past the log's latest by at most the monotonic time that this primary has
observed. It may fall behind the wall clock after a failover or restart, which only keeps IDs longer.
"""

from __future__ import annotations

from coordinator.common.model import Monotonic, WallMs


class RecordTime:
    """The timestamp source of one replica."""

    def __init__(self) -> None:
        self._last_ms = WallMs(0)
        self._base = (WallMs(0), Monotonic(0.0))
        """A log timestamp, and the monotonic time at which this worker continued from it."""

    def next_ms(self, now: Monotonic, wall_ms: WallMs, newest_ms: int) -> WallMs:
        """Return the next record's timestamp. `newest_ms` is the latest applied timestamp, or 0."""
        if newest_ms > self._last_ms:
            self._last_ms = WallMs(newest_ms)
            self._base = (self._last_ms, now)
        elif not self._last_ms:
            self._last_ms = wall_ms
            self._base = (wall_ms, now)
        since_ms, since = self._base
        passed_ms = int((now - since) * 1_000)
        self._last_ms = max(self._last_ms, min(wall_ms, WallMs(since_ms + passed_ms)))
        return self._last_ms
