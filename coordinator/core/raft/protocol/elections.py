"""Pre-vote, leader stickiness and the leader lease.

Invariant: no other master is elected while a leader's lease is valid. The lease starts when the leader *sent* an append
that a majority answered, and lasts LEASE_SHARE of the minimum election timeout. A voter does not vote within the
minimum election timeout after it *received* that append (Raft thesis 4.2.3 and 6.4). Receiving follows sending, and the
margin tolerates clock rates that differ by 20%.

Limitation: a hypervisor can freeze a machine together with all its clocks, for a VM snapshot or a live migration. The
leader then resumes with the rest of its lease and may serve stale reads.

Rules:
1. A voter with an active leader ignores candidates: it neither votes nor adopts their term. A leader with a valid lease
   counts as its own active leader. Startup counts as leader contact, since there may have been one just before the
   restart.
2. A master campaigns only after winning a pre-vote (thesis 9.6), so a partitioned master rejoins with its old term and
   does not depose the leader. A split vote costs another election timeout. To avoid it, one of two simultaneous
   pre-candidates withdraws, and a master that grants a pre-vote delays its own. Timeouts are checked only every half
   append period and on each message, so they often coincide: without this, one failover in thirty took twice as long.
3. A follower can still have a higher term, after losing an election. Its response then makes the leader step down;
   otherwise neither would ever accept the other.
4. A leadership transfer bypasses rule 1, so the leader gives up its lease for the rest of the term. If it still leads
   after two election timeouts, it steps down so that the next term has a lease again. It also stops appending (thesis
   3.10), or the target would fall behind and lose the election. Commands queue in the meantime.
5. A master with a badly skewed wall clock does not campaign, even after winning a pre-vote (clock_guard.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from pysyncobj.node import Node

from coordinator.common.config.settings import RaftSettings
from coordinator.core.raft.protocol.clock_guard import ClockGuard
from coordinator.core.raft.protocol.clock_links import ClockedLinks
from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S, Links, SyncEngine, now_s
from coordinator.core.raft.protocol.voters import Voters
from coordinator.core.raft.transport.frames import Message

LEASE_SHARE = 0.8


@dataclass(frozen=True, slots=True)
class Protections:
    """Safety measures added to PySyncObj. Tests disable each one to prove that it is needed."""

    sync_before_response: bool = True
    """An entry is acknowledged and counted only once it is on disk."""
    leader_stickiness: bool = True
    """Voters with an active leader ignore candidates, and elections require a pre-vote."""
    lease_from_send_time: bool = True
    """The lease starts when an append is sent, not when its response arrives."""
    check_response_term: bool = True
    """Responses from other terms are ignored."""
    resume_at_commit: bool = True
    """On a log conflict, the follower asks for the entry after its commit index."""


class TransferLinks:
    """Wraps `Links` for PySyncObj, to flag the vote requests that are part of a leadership transfer."""

    def __init__(self, links: Links, is_transfer: Callable[[], bool]) -> None:
        self._links = links
        self._is_transfer = is_transfer

    def send(self, node: Node, message: Message) -> bool:
        if message["type"] == "request_vote":
            message["is_transfer"] = self._is_transfer()
        return self._links.send(node, message)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._links, name)


class Elections:
    """One master's election and lease state."""

    def __init__(
        self,
        engine: SyncEngine,
        others: list[Node],
        settings: RaftSettings,
        protections: Protections,
        voters: Voters,
        links: ClockedLinks,
    ) -> None:
        self._engine = engine
        self._others = others
        self._settings = settings
        self._protections = protections
        self._voters = voters
        self._links, self._send = links, links.send
        self._lease_s = LEASE_SHARE * settings.election_timeout_s_min
        self.clock_guard = ClockGuard(engine, others, settings, links.clocks, voters.is_current_disk)
        self._leader_contact_s = now_s()
        self.pre_votes = 0
        """Number of pre-vote rounds started."""
        self._pre_vote_term = 0
        """Term of the pre-vote in progress, or 0."""
        self._granted: set[Node] = set()
        self._acked_sent_us: dict[Node, int] = {}
        """Send time of the latest append that each follower answered in this term."""
        self._lease_term = 0
        self._transfer_term = 0
        self._transfer_s = -math.inf
        self.is_transfer = False
        """Whether this master's next election is a leadership transfer, which the current leader requested."""
        self.is_listed_voter = True
        """Whether the log's latest list of masters gives this one a vote."""

    def set_members(self, is_listed_voter: bool, peer_ids: Iterable[str]) -> None:
        """Update this master's voting right, the tracked clocks and the lease duration after a membership change.

        The caller has already updated, in place, the `others` list that it passed to the constructor.
        """
        self.is_listed_voter = is_listed_voter
        self.clock_guard.clocks.peer_ids = tuple(sorted(peer_ids))
        self.connection_changed()

    # The lease

    def has_lease(self) -> bool:
        """Return whether this master is the leader and its lease is valid."""
        return self._engine.is_leader() and now_s() < self._lease_until_s()

    def _lease_until_s(self) -> float:
        if not self._others:
            return math.inf
        term = int(self._engine.raftCurrentTerm)
        if self._lease_term != term or self._transfer_term == term:
            return -math.inf
        needed = (len(self._others) + 1) // 2
        latest = sorted((at_us for node, at_us in self._acked_sent_us.items() if node in self._others), reverse=True)
        if len(latest) < needed:
            return -math.inf
        return latest[needed - 1] / 1e6 + self._lease_s

    def connection_changed(self) -> None:
        """Recompute the lease duration from the shortest election timeout of this master and the other voters.

        Their timeouts can differ during a rolling configuration change.
        """
        peer_timeouts_s = [self._links.election_timeout_s_min(str(node.id)) for node in self._others]
        self._lease_s = LEASE_SHARE * min([self._settings.election_timeout_s_min, *peer_timeouts_s])

    def on_response(self, node: Node, sent_at_us: int) -> None:
        """Record a follower's response, in the current term, to the append sent at `sent_at_us`."""
        if self._lease_term != self._engine.raftCurrentTerm:
            self._lease_term = int(self._engine.raftCurrentTerm)
            self._acked_sent_us.clear()
        if not self._protections.lease_from_send_time:
            sent_at_us = round(now_s() * 1e6)
        self._acked_sent_us[node] = max(sent_at_us, self._acked_sent_us.get(node, 0))

    def on_transfer_requested(self) -> None:
        """Record that this leader asked a follower to take over (rule 4)."""
        self._transfer_term = int(self._engine.raftCurrentTerm)
        self._transfer_s = now_s()

    def is_transferring(self) -> bool:
        """Return whether this leader has asked a follower to take over."""
        return self._engine.is_leader() and self._transfer_term == self._engine.raftCurrentTerm

    # Leader stickiness

    def on_leader_contact(self) -> None:
        """Record an append or snapshot chunk from the current leader."""
        self._leader_contact_s = now_s()
        self._pre_vote_term = 0
        self.clock_guard.on_leader_contact()

    def _has_active_leader(self) -> bool:
        if not self._protections.leader_stickiness:
            return False
        return self.has_lease() or now_s() - self._leader_contact_s < self._settings.election_timeout_s_min

    def may_vote(self, message: Message) -> bool:
        """Return False if the candidate must be ignored (rule 1) or this master is a learner (voters.py)."""
        if not self._voters.is_active_voter:
            return False
        is_transfer = message["is_transfer"] and message["term"] == self._engine.raftCurrentTerm + 1
        return is_transfer or not self._has_active_leader()

    # Campaigning

    def advance(self) -> bool:
        """Start a pre-vote if one is due. Call before PySyncObj's tick; returns whether that tick may campaign."""
        engine = self._engine
        if engine.is_leader():
            is_stuck = now_s() > self._transfer_s + 2 * self._settings.election_timeout_s_max
            if self._transfer_term == engine.raftCurrentTerm and is_stuck:
                engine.become_follower(engine.raftCurrentTerm)
            return False
        if not (self._voters.is_active_voter and self.is_listed_voter):
            if engine.has_election_due():
                engine.postpone_election()
            return False
        self.is_transfer = engine.is_transfer_target()
        skip_pre_vote = not self._protections.leader_stickiness or not self._others or self.is_transfer
        if skip_pre_vote or not engine.has_election_due():
            return skip_pre_vote
        has_majority = self._pre_vote_term == engine.raftCurrentTerm + 1 and self._has_majority()
        if has_majority and self.clock_guard.may_campaign(has_waited=True):
            return True
        engine.postpone_election()
        self._pre_vote_term = int(engine.raftCurrentTerm) + 1
        self.pre_votes += 1
        self._granted.clear()
        index, term = engine.last_entry()
        for node in self._others:
            self._send(
                node,
                {"type": "pre_vote", "term": self._pre_vote_term, "last_log_index": index, "last_log_term": term},
            )
        return False

    def _has_majority(self) -> bool:
        return len(self._granted) + 1 > (len(self._others) + 1) / 2

    def handle_pre_vote(self, node: Node, message: Message) -> None:
        """Tell `node` whether this master would vote for it."""
        index, term = self._engine.last_entry()
        is_up_to_date = (message["last_log_term"], message["last_log_index"]) >= (term, index)
        may_vote = self._voters.is_active_voter and not self._has_active_leader()
        is_granted = message["term"] > self._engine.raftCurrentTerm and is_up_to_date and may_vote
        if is_granted:
            self._yield_to_candidate(node, message)
        self._send(
            node,
            {
                "type": "pre_vote_answer",
                "term": message["term"],
                "is_granted": is_granted,
                "voter_term": int(self._engine.raftCurrentTerm),
            },
        )

    def _yield_to_candidate(self, node: Node, message: Message) -> None:
        """Let `node` campaign first, unless this master's own pre-vote has a majority or wins the tie-break."""
        is_rival = message["term"] == self._pre_vote_term
        if is_rival and self._has_majority():
            return
        self._engine.delay_campaign(HEARTBEAT_INTERVAL_S)
        index, term = self._engine.last_entry()
        theirs = (message["last_log_term"], message["last_log_index"], node.id)
        if is_rival and theirs > (term, index, self._engine.selfNode.id):
            self._pre_vote_term = 0

    def handle_pre_vote_response(self, node: Node, message: Message) -> None:
        """Count a pre-vote response. With a majority, PySyncObj campaigns at its next tick."""
        engine = self._engine
        if message["voter_term"] > engine.raftCurrentTerm:
            # This master missed an election. It cannot win votes until it adopts the newer term.
            engine.become_follower(message["voter_term"])
            self._pre_vote_term = 0
            return
        is_current = message["term"] == self._pre_vote_term == engine.raftCurrentTerm + 1
        if not (is_current and message["is_granted"]) or engine.is_leader():
            return
        self._granted.add(node)
        if self._has_majority() and self.clock_guard.may_campaign(has_waited=False):
            engine.campaign()
