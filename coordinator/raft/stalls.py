"""Detect event loop stalls that are long enough to trigger an election.

Unexpected elections have three causes: a slow disk, CPU starvation, and work in this process. The warning shows the
share of each, like etcd's warnings about slow syncs and late heartbeats.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class StallDetector:
    """Measures the delay between timer ticks."""

    period_s: float
    """Expected interval between ticks."""
    election_timeout_s: float
    """Minimum time without a heartbeat before followers campaign."""
    _ticked_s: float | None = None
    _sync_s: float = 0.0
    _cpu_s: float = 0.0

    def on_tick(self, now_s: float, sync_s: float, cpu_s: float) -> str | None:
        """Return a warning if this tick is at least half an election timeout late.

        `sync_s` and `cpu_s` are the total fsync time and CPU time since the process started.
        """
        before_s, self._ticked_s = self._ticked_s, now_s
        synced_s, self._sync_s = sync_s - self._sync_s, sync_s
        computed_s, self._cpu_s = cpu_s - self._cpu_s, cpu_s
        if before_s is None or now_s - before_s - self.period_s < self.election_timeout_s / 2:
            return None
        stalled_s = now_s - before_s
        waited_s = max(0.0, stalled_s - synced_s - computed_s)
        return (
            f"stalled for {stalled_s:.2f} s: {synced_s:.2f} s in fsync, {computed_s:.2f} s of CPU time, "
            f"{waited_s:.2f} s waiting for a CPU or other I/O; the election timeout is "
            f"{self.election_timeout_s:g} s"
        )
