"""Slow down failure detection while many workers are late at once.

The likely cause is then a shared one: a saturated host, network or leader. Failovers and copies would add load and
make more workers late. Like Kubernetes in an unhealthy zone, the leader slows down but does not stop, so a real loss of
a zone still fails over. Damping only delays decisions, so it cannot violate a lease, and it ends by itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from coordinator.common.config.settings import SessionSettings
from coordinator.common.model import Monotonic
from coordinator.common.model.node import machines_of
from coordinator.core.control.liveness import ADMITTED
from coordinator.core.machine.state import State

LATE_MACHINES_MIN = 5
LATE_SHARE_MIN = 0.2
SLOWDOWN = 4
"""The factor by which the suspicion and expiry timeouts grow."""
ROUND_S = 0.1
FAILOVERS_PER_ROUND = 8
"""The maximum number of workers that are failed over per `ROUND_S`, with or without damping.

Hundreds of failovers in one log entry would stall every master.
"""


class Damping:
    """Decides when failure detection is damped, and limits the rate of failovers."""

    def __init__(self, settings: SessionSettings, responsive: Callable[[Monotonic], frozenset[str]]) -> None:
        self._settings = settings
        self._responsive = responsive
        self.ends_at = Monotonic(-math.inf)
        """When damping ends: one session lease after the last check that found many workers late."""
        self._checked_at = -math.inf
        self._late = self._admitted = 0
        self._round_ends_at = Monotonic(-math.inf)
        self._failovers = 0

    def is_active(self, now: Monotonic) -> bool:
        """Return whether failure detection is slowed down, because many workers recently missed heartbeats."""
        return now < self.ends_at

    def check(self, now: Monotonic, state: State) -> None:
        """Count the late workers, and start or extend damping. Call this when a worker has missed its deadline."""
        if now < self._checked_at + self._settings.suspect_s / 16:
            return
        self._checked_at = now
        admitted = {node.id for node in state.nodes.values() if node.state in ADMITTED}
        late = admitted - self._responsive(now)
        # The workers of one machine are one failure, however many they are.
        machine_count = len(machines_of(state.nodes, admitted))
        if len(machines_of(state.nodes, late)) >= max(LATE_MACHINES_MIN, LATE_SHARE_MIN * machine_count):
            self._late = len(late)
            self._admitted = len(admitted)
            self.ends_at = Monotonic(now + self._settings.session_lease_s)

    def reserve_failover(self, now: Monotonic) -> Monotonic | None:
        """Reserve one failover under the rate limit. Return None if it may proceed, and otherwise when to try again."""
        if now >= self._round_ends_at:
            self._round_ends_at, self._failovers = Monotonic(now + ROUND_S), 0
        self._failovers += 1
        return self._round_ends_at if self._failovers > FAILOVERS_PER_ROUND else None

    def problems(self, now: Monotonic) -> tuple[str, ...]:
        """Return a warning while damping is active."""
        if not self.is_active(now):
            return ()
        return (
            f"{self._late} of {self._admitted} workers missed heartbeats at once, so failover waits "
            f"{SLOWDOWN * self._settings.suspect_s:g} s and balancing is suspended until they recover or are down; "
            "check the network and the CPU load of the workers and the leader",
        )
