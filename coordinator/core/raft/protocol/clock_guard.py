"""Keep leadership away from masters whose wall clock is badly skewed.

Rules:
1. The clock is checked after winning a pre-vote, because pre-vote messages carry the clock readings. A skewed master
   still runs pre-votes and reports its clock, but does not campaign.
2. A candidate waits up to one election timeout for the clocks of all connected peers. Otherwise, after a full restart,
   a skewed master could win before it learns of the skew.
3. Availability comes first. After REFUSAL_TIMEOUTS election timeouts without a leader, a skewed master campaigns
   anyway, since it may have the only complete log. It transfers leadership once a follower has caught up.
4. A skewed leader transfers leadership to the eligible follower with the longest log, breaking ties by clock. It tries
   at every step for TRANSFER_ATTEMPT_TIMEOUTS election timeouts, with appends paused so that the follower can catch up.
   It then accepts commands for PAUSE_S and tries again. With no eligible follower, it remains leader. The check
   precedes the appends of the same step, so no entry is stamped by a clock that just jumped. Log time never goes
   backwards, and a jump would expire state such as the results cached by request id.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from coordinator.common.config.settings import RaftSettings
from coordinator.core.raft.protocol.clocks import Clocks, ClockStatus
from coordinator.core.raft.protocol.engine import SyncEngine, now_s

REFUSAL_TIMEOUTS = 8
TRANSFER_ATTEMPT_TIMEOUTS = 1
PAUSE_S = 1.0
TRANSFER_WAIT_TIMEOUTS = 3
"""Number of election timeouts that a leader with a skewed clock waits after it requests a leadership transfer.

If the transfer fails, the leader steps down after two election timeouts in any case.
"""
CHECK_INTERVAL_S = 0.02
"""How often the leader checks its clock. A jump of STEP_S or more triggers an immediate check."""
STEP_S = 0.1


class ClockGuard:
    """Stops this master from campaigning or remaining leader while its wall clock is badly skewed.

    The module docstring has the rules. `is_current_disk(id)` reports whether a peer's data directory may vote.
    """

    def __init__(
        self,
        engine: SyncEngine,
        others: Sequence[Node],
        settings: RaftSettings,
        clocks: Clocks,
        is_current_disk: Callable[[str], bool],
    ) -> None:
        self.clocks = clocks
        self._engine = engine
        self._others = others
        self._election_timeout_s = settings.election_timeout_s_max
        self._is_current_disk = is_current_disk
        self._refused_since_s: float | None = None
        self._check_at_s = 0.0
        self._wall_offset_s = 0.0
        """Wall clock minus monotonic clock at the last check."""
        self._attempt_until_s = 0.0

    # Campaigning

    def on_leader_contact(self) -> None:
        """Record that there is a leader, which resets the wait after which a skewed master campaigns (rule 3)."""
        self._refused_since_s = None

    def may_campaign(self, *, has_waited: bool) -> bool:
        """Return False if the local clock is too skewed, or peer readings are still awaited (rules 1 to 3)."""
        at_s = now_s()
        if not self.clocks.status(at_s).refuses_to_lead:
            return has_waited or all(
                self.clocks.knows(str(node.id), at_s) for node in self._others if self._engine.isNodeConnected(node)
            )
        if self._refused_since_s is None:
            self._refused_since_s = at_s
        return has_waited and at_s - self._refused_since_s > REFUSAL_TIMEOUTS * self._election_timeout_s

    # Leading

    def transfer_if_skewed(self, transfer: Callable[[str], int]) -> None:
        """Transfer leadership if the local clock is too skewed (rule 4). Call at every step."""
        at_s = now_s()
        if not self._engine.is_leader():
            return
        wall_offset_s = self.clocks.wall_offset_s(at_s)
        if at_s < self._check_at_s and abs(wall_offset_s - self._wall_offset_s) < STEP_S:
            return
        self._refused_since_s, self._wall_offset_s = None, wall_offset_s
        if not self.clocks.status(at_s).refuses_to_lead:
            self._check_at_s, self._attempt_until_s = at_s + CHECK_INTERVAL_S, 0.0
            return
        followers = self._eligible_followers(at_s)
        if not self._attempt_until_s:
            self._attempt_until_s = at_s + TRANSFER_ATTEMPT_TIMEOUTS * self._election_timeout_s
        if at_s >= self._attempt_until_s or not followers:
            self._check_at_s, self._attempt_until_s = at_s + PAUSE_S, 0.0
        elif transfer(followers[0]) == FAIL_REASON.SUCCESS:
            # Repeating the request would delay stepping down after a failed transfer (elections.py, rule 4).
            self._check_at_s, self._attempt_until_s = at_s + TRANSFER_WAIT_TIMEOUTS * self._election_timeout_s, 0.0

    def _eligible_followers(self, at_s: float) -> list[str]:
        """Return the connected voters with acceptable clocks, ordered by longest log and then by smallest skew."""
        connected = {str(node.id): node for node in self._others if self._engine.isNodeConnected(node)}
        peer_statuses = self.clocks.peer_statuses(at_s)
        eligible = [
            id
            for id, status in peer_statuses.items()
            if id in connected and not status.refuses_to_lead and self._is_current_disk(id)
        ]
        return sorted(eligible, key=lambda id: -self._engine.match_index(connected[id]))

    def choose_target(self, target_id: str | None) -> str | None:
        """Choose a transfer target: `target_id` if given, otherwise the best eligible follower if any peer is skewed.

        None leaves the choice to the engine.
        """
        at_s = now_s()
        if target_id is not None or not any(
            status.refuses_to_lead for status in self.clocks.peer_statuses(at_s).values()
        ):
            return target_id
        return next(iter(self._eligible_followers(at_s)), None)

    def ineligible_status(self, id: str) -> ClockStatus | None:
        """Return a peer's clock status if it disqualifies the peer from leading, otherwise None."""
        status = self.clocks.peer_statuses(now_s()).get(id)
        return status if status is not None and status.refuses_to_lead else None
