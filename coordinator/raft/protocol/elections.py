"""Who may lead, and for how long it may rely on that: pre-votes, steady voters, the leader's lease. Passive.

Invariant: while a leader's lease runs, no other master is elected. The lease runs from the moment at which the leader
*sent* what a majority has answered, for LEASE_SHARE of the shortest election timeout; a voter does not vote within
the shortest election timeout after it *received* that (Raft thesis, sections 4.2.3 and 6.4). Receiving comes after
sending, and the share leaves room for clocks whose rates differ by a fifth.

What no clock shows is not covered: a hypervisor that stops a whole machine with all of its clocks (a snapshot, the last
step of a live migration) gives a leader the rest of its lease back, in which it may answer reads from before.

Order rules:

1. A voter that hears a leader ignores candidates: it neither votes nor takes over their term. A leader whose lease
   runs hears itself. A voter that has just started may have heard a leader before it forgot, so it counts as having
   heard one at its start.
2. Nobody stands for election before a majority has said that it would vote for it (pre-vote, thesis 9.6). So a master
   that was cut off comes back with the term that it left with, and deposes nobody. Two that stand in one term each
   vote for themselves, and another election timeout passes without a leader: so of two that ask at the same moment one
   withdraws, and who said yes lets the other stand before it asks itself. Without this one failover in thirty took
   twice as long: timeouts are looked at every half append period, and whenever a message comes.
3. Should a follower have a later term all the same (it stood, and lost), its answer says so and the leader steps down:
   otherwise neither would ever accept the other.
4. A leader that has asked a follower to take over breaks rule 1 on purpose, so from then on it has no lease in its
   term; if it still leads after two election timeouts it steps down, so that the next term has a lease again. It also
   appends nothing more (thesis 3.10), or the follower would lack that and lose the election; commands wait meanwhile.
5. Whose wall clock is far off does not stand, though a majority would vote for it (clock_guard.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pysyncobj.node import Node

from coordinator.config.settings import RaftSettings
from coordinator.raft.protocol.clock_guard import ClockGuard
from coordinator.raft.protocol.clock_links import ClockedLinks
from coordinator.raft.protocol.engine import Links, SyncEngine, now_s
from coordinator.raft.protocol.voters import Voters
from coordinator.raft.transport.frames import Message

LEASE_SHARE = 0.8


@dataclass(frozen=True, slots=True)
class Protections:
    """What keeps PySyncObj from losing data, each to be switched off by the tests that show why it is there."""

    sync_before_response: bool = True
    """An answer leaves, and an entry counts, only once the entry is on disk."""
    leader_stickiness: bool = True
    """Voters ignore candidates while they hear a leader, and pre-votes come first."""
    lease_from_send_time: bool = True
    """The lease begins when the append was sent, not when its answer came."""
    check_response_term: bool = True
    """An answer of another term counts for nothing."""
    resume_at_commit: bool = True
    """A follower that differs names the place after its commit index."""


class Outbox:
    """What PySyncObj sends through: adds to a candidate's request whether the leader asked for the election."""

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
    """One master's view of who leads."""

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
        self._heard_s = now_s()
        self.pre_votes = 0
        """Times that this master has asked for pre-votes."""
        self._pre_vote_term = 0
        """The term that the running pre-vote is for."""
        self._granted: set[Node] = set()
        self._acked_sent_us: dict[Node, int] = {}
        """When the latest append that each follower has answered was sent, in this term."""
        self._lease_term = 0
        self._transfer_term = 0
        self._transfer_s = -math.inf
        self.is_transfer = False
        """True when the election that PySyncObj holds next was asked for by the leader."""

    # The lease

    def has_lease(self) -> bool:
        """True while this leader may rely on it that nobody else leads."""
        return self._engine.is_leader() and now_s() < self._lease_until_s()

    def _lease_until_s(self) -> float:
        if not self._others:
            return math.inf
        term = int(self._engine.raftCurrentTerm)
        if self._lease_term != term or self._transfer_term == term:
            return -math.inf
        needed = (len(self._others) + 1) // 2
        latest = sorted(self._acked_sent_us.values(), reverse=True)
        if len(latest) < needed:
            return -math.inf
        return latest[needed - 1] / 1e6 + self._lease_s

    def connection_changed(self) -> None:
        """The lease goes by the shortest election timeout: while settings are changed masters have different ones."""
        told = [self._links.election_timeout_s_min(str(node.id)) for node in self._others]
        self._lease_s = LEASE_SHARE * min(self._settings.election_timeout_s_min, *told)

    def on_response(self, node: Node, sent_at_us: int) -> None:
        """A follower of this term has answered what was sent at `sent_at_us`."""
        if self._lease_term != self._engine.raftCurrentTerm:
            self._lease_term = int(self._engine.raftCurrentTerm)
            self._acked_sent_us.clear()
        if not self._protections.lease_from_send_time:
            sent_at_us = round(now_s() * 1e6)
        self._acked_sent_us[node] = max(sent_at_us, self._acked_sent_us.get(node, 0))

    def on_transfer_requested(self) -> None:
        """This leader has asked a follower to take over (order rule 4)."""
        self._transfer_term = int(self._engine.raftCurrentTerm)
        self._transfer_s = now_s()

    def is_transferring(self) -> bool:
        """True for a leader that has asked a follower to take over."""
        return self._engine.is_leader() and self._transfer_term == self._engine.raftCurrentTerm

    # Hearing a leader

    def on_leader_contact(self) -> None:
        """An append or a chunk of the present leader came in."""
        self._heard_s = now_s()
        self._pre_vote_term = 0
        self.clock_guard.on_leader_contact()

    def _has_active_leader(self) -> bool:
        if not self._protections.leader_stickiness:
            return False
        return self.has_lease() or now_s() - self._heard_s < self._settings.election_timeout_s_min

    def may_vote(self, message: Message) -> bool:
        """False for a candidate that is to be ignored (order rule 1), and at a learner (voters.py)."""
        if not self._voters.is_active_voter:
            return False
        is_transfer = message["is_transfer"] and message["term"] == self._engine.raftCurrentTerm + 1
        return is_transfer or not self._has_active_leader()

    # Standing for election

    def advance(self) -> bool:
        """Asks before an election. To be called before PySyncObj's tick: True when it may stand for election there."""
        engine = self._engine
        if engine.is_leader():
            is_stuck = now_s() > self._transfer_s + 2 * self._settings.election_timeout_s_max
            if self._transfer_term == engine.raftCurrentTerm and is_stuck:
                engine.become_follower(engine.raftCurrentTerm)
            return False
        if not self._voters.is_active_voter:
            if engine.has_election_due():
                engine.postpone_election()
            return False
        self.is_transfer = engine.is_transfer_target()
        is_free = not self._protections.leader_stickiness or not self._others or self.is_transfer
        if is_free or not engine.has_election_due():
            return is_free
        has_majority = self._pre_vote_term == engine.raftCurrentTerm + 1 and self._has_majority()
        if has_majority and self.clock_guard.may_campaign(has_waited=True):
            return True  # The majority said yes.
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
        """Says whether this master would vote for `node`."""
        index, term = self._engine.last_entry()
        is_complete = (message["last_log_term"], message["last_log_index"]) >= (term, index)
        may_vote = self._voters.is_active_voter and not self._has_active_leader()
        is_granted = message["term"] > self._engine.raftCurrentTerm and is_complete and may_vote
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
        """Lets a peer stand that this master would vote for, unless it asks too and has a majority or more to show."""
        is_rival = message["term"] == self._pre_vote_term
        if is_rival and self._has_majority():
            return
        self._engine.delay_campaign(self._settings.heartbeat_interval_s)
        index, term = self._engine.last_entry()
        theirs = (message["last_log_term"], message["last_log_index"], node.id)
        if is_rival and theirs > (term, index, self._engine.selfNode.id):
            self._pre_vote_term = 0

    def handle_pre_vote_response(self, node: Node, message: Message) -> None:
        """Counts the answer; with a majority PySyncObj stands for election at its next tick."""
        engine = self._engine
        if message["voter_term"] > engine.raftCurrentTerm:
            # This master was away for an election or more; with its old term nobody would ever vote for it.
            engine.become_follower(message["voter_term"])
            self._pre_vote_term = 0
            return
        is_current = message["term"] == self._pre_vote_term == engine.raftCurrentTerm + 1
        if not (is_current and message["is_granted"]) or engine.is_leader():
            return
        self._granted.add(node)
        if self._has_majority() and self.clock_guard.may_campaign(has_waited=False):
            engine.campaign()
