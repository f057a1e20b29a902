"""One master's Raft state machine: the safety rules enforced around PySyncObj. It owns no timers or tasks.

PySyncObj (engine.py) still handles what it does well: elections, terms, votes, counting acknowledgements, committing
and callbacks. This module replaces the parts that are unsafe or slow.

Rules:
1. The master that appends an entry timestamps it. `admit` is the only path into the log, so the leader overwrites the
   timestamp of a forwarded command.
2. Nothing is unpickled: `apply` passes the payload to the state machine. If that raises, this master stops with
   `ApplyFailed`. PySyncObj would retry the entry forever.
3. append_rules.py limits what an append may do to a follower's log.
4. A snapshot never moves a follower backwards, and its acknowledgement covers only the snapshot. While a thread
   verifies a received snapshot, the follower appends nothing but still responds, so the leader keeps its lease. This is
   safe because the snapshot holds only committed entries, which every later leader also has.
5. A response carries the follower's term and counts only in that term. A response delayed across a leader change could
   otherwise commit entries that the follower no longer has.
6. replication.py decides what followers are sent, and how much at a time.
7. An entry is committed once it is on disk on a majority. Each step starts with one fsync for everything received since
   the previous step (group commit). Only then are acknowledgements sent and counted, including the leader's own. The
   leader sends appends before it syncs, so that all disks write in parallel.
8. elections.py governs campaigns, votes and the lease. voters.py decides which masters and disks count.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import Members, WallMs
from coordinator.common.model.errors import CorruptData, UpgradeRequired
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft.protocol.adaptive_timeout import AdaptiveTimeout
from coordinator.core.raft.protocol.append_rules import adjust_append
from coordinator.core.raft.protocol.batching import ProposalBatcher
from coordinator.core.raft.protocol.clock_links import ClockedLinks
from coordinator.core.raft.protocol.clocks import Clocks
from coordinator.core.raft.protocol.elections import Elections, Protections, TransferLinks
from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S, Callback, Links, SyncEngine, now_s
from coordinator.core.raft.protocol.entry import NO_OP, is_command, payload_of, stamp, time_of
from coordinator.core.raft.protocol.replication import Replication
from coordinator.core.raft.protocol.voters import Voters, VoterStatus
from coordinator.core.raft.stats import RaftStats, Traffic
from coordinator.core.raft.storage.files import ADVICE
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.snapshot import Snapshot, SnapshotStore
from coordinator.core.raft.transport.frames import Message, ProtocolViolation

TERM_MAX = 1 << 62
"""The highest Raft term accepted from a peer.

Terms are persistent, 64 bits wide and only grow, so accepting a larger one could make elections impossible.
"""
TRANSFER_HOLD_S = 0.05
"""How long appends pause after a leadership transfer attempt, successful or not."""

Apply = Callable[[State, bytes, int, WallMs], Transition]

SOLE_TICK_S = 1.0
"""Seconds between timer-driven steps if the cluster has only one master.

Such a master has no heartbeats or elections, so the timer is only needed to start snapshots.
"""


class ApplyFailed(Exception):
    """The state machine raised an exception. The entry would fail on every master, so this one stops."""


class Consensus:
    """Raft on one master, driven by calls to `step` and `receive`.

    Both raise ApplyFailed, CorruptData or OSError if the master must stop. Applied entries accumulate until
    `take_transitions` is called.
    """

    def __init__(
        self,
        *,
        transport: Links,
        raft_log: RaftLog,
        snapshots: SnapshotStore,
        apply: Apply,
        settings: RaftSettings,
        wall_ms: Callable[[], WallMs],
        rng: random.Random,
        membership: VoterStatus,
        protections: Protections | None = None,
    ) -> None:
        self._transport = ClockedLinks(transport, Clocks(transport.nodes, settings, wall_ms))
        self._protections = protections or Protections()
        self._raft_log = raft_log
        self._snapshots = snapshots
        self._apply = apply
        self._settings = settings
        self._rng = rng
        self._wall_ms = wall_ms
        self.state = State()
        self.adaptive_timeout = AdaptiveTimeout(settings)
        self._transitions: list[Transition] = []
        self._installed_index: int | None = None
        self._leader_commit_index = 0
        self._has_caught_up = False
        self._others = others = [transport.nodes[id] for id in sorted(transport.nodes)]
        """The other voters. Shared with `elections`, so it is updated in place."""
        self._followed: tuple[Members, bool, int] | None = None
        """(masters, whether a change is pending, number of known peers) at the last `_follow_members` call.

        That method does nothing while these are unchanged.
        """
        self._pending_responses: list[tuple[Node, Message]] = []
        """Responses held back until the next fsync."""
        self._request_sent_us = 0
        """The leader's send time of the AppendEntries being processed. The response echoes it to renew the lease."""
        self._leader_sent_us = 0
        """`sent_at_us` of the latest append or snapshot chunk accepted from a leader."""
        links = TransferLinks(self._transport, lambda: self.elections.is_transfer)
        self._engine = SyncEngine(self, transport.self_id, others, settings, links, rng.getrandbits(62))
        self.voters = Voters(transport.self_id, membership, raft_log, transport.disk_of)
        self.elections = Elections(self._engine, others, settings, self._protections, self.voters, self._transport)
        self.replication = Replication(self._engine, raft_log, snapshots, self._transport)
        self._batcher = ProposalBatcher()
        self._load_storage()
        self.voters.applied(self.state, self.applied_index)
        self._follow_members()

    def _follow_members(self) -> None:
        """Update which peers vote and which are sent the log, from the latest list of masters (voters.py, rule 4)."""
        members, is_pending, known = self.voters.members, self.voters.has_pending_change, self._transport.nodes
        if self._followed == (inputs := (members, is_pending, len(known))):
            return
        self._followed, own = inputs, self._transport.self_id
        if is_pending and members and self.is_raft_leader:
            self._make_durable()
        voters = self.voters.voters_in(members)
        listed = {*voters, *(each.id for each in members)} - {own}
        # A removed master that is still connected gets the log, so that it learns of its removal.
        receivers = [Node(id) for id in sorted(listed if is_pending else {*listed, *known})]
        self._others[:] = [node for node in receivers if node.id in voters]
        self._engine.set_peers(self._others, [Node(id) for id in {*listed, *known} - voters])
        self.replication.receivers = receivers
        self.elections.set_members(own in voters, listed)

    def _load_storage(self) -> None:
        """Load the persisted state, and replace PySyncObj's log and serializer with ours."""
        engine, raft_log, snapshots = self._engine, self._raft_log, self._snapshots
        snapshot = snapshots.load(raft_log.holds)
        raft_log.needed_from = lambda: snapshots.needed_from
        if snapshot is not None:
            self._align(snapshot)
            self.state = snapshot.state
        elif len(raft_log) == 0:
            raft_log.add(NO_OP, 1, 0)
        elif raft_log[0][1] != 1:
            raise CorruptData(
                f"{raft_log.start_location}: the log begins at entry {raft_log[0][1]}, but no snapshot covers the "
                "earlier entries",
                ADVICE,
            )
        last_term = raft_log[-1][2]
        # A term is persisted before any of its entries, so a lower stored term means that the vote is stale.
        voted_for = raft_log.getVotedForNodeId() if raft_log.getCurrentTerm() >= last_term else None
        engine.install_storage(raft_log, snapshots, max(raft_log.getCurrentTerm(), last_term), voted_for)
        engine.set_applied(snapshot.index if snapshot is not None else 1, has_snapshot=snapshot is not None)
        snapshots.current_state = lambda: self.state
        # A leader has every committed entry and never needs another master's snapshot.
        snapshots.applied_index = lambda: self._last_index if self.is_raft_leader else self.applied_index
        snapshots.may_send = lambda node: not self._transport.is_congested(node)
        snapshots.on_corrupt = engine.rewrite_snapshot
        self._transport.setOnMessageReceivedCallback(self.receive)
        self._transport.on_unsent = self._on_unsent

    # Called by RaftNode

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._engine.raftCurrentTerm)

    @property
    def commit_index(self) -> int:
        """Index of the last entry that this master knows to be committed."""
        return int(self._engine.raftCommitIndex)

    @property
    def applied_index(self) -> int:
        """Index of the last entry that `state` includes."""
        return int(self._engine.raftLastApplied)

    @property
    def leader_id(self) -> str | None:
        """The current leader, or None if it is unknown or disconnected.

        PySyncObj forgets a leader only in an election, and an isolated master never starts one.
        """
        node = self._engine.leader()
        is_reachable = node is not None and (self.is_raft_leader or self._engine.isNodeConnected(node))
        return str(node.id) if node is not None and is_reachable else None

    @property
    def is_raft_leader(self) -> bool:
        """Whether this master is the elected leader. See also `is_ready_leader`."""
        return self._engine.is_leader()

    @property
    def is_ready_leader(self) -> bool:
        """Whether this master is the leader and has applied all entries from earlier terms."""
        return self.is_raft_leader and self.applied_index >= self._engine.no_op_index()

    @property
    def role(self) -> str:
        """One of "follower", "candidate" or "leader"; "learner" if this master or its disk is not a voter."""
        return (
            ("follower", "candidate", "leader")[self._engine.role_number()]
            if self.voters.is_active_voter and self.elections.is_listed_voter
            else "learner"
        )

    @property
    def has_history(self) -> bool:
        """Whether this master has ever stored a term above 0, or a log entry beyond the initial no-op."""
        return self.term > 0 or self._last_index > 1

    @property
    def has_caught_up(self) -> bool:
        """Whether this master has ever applied the log up to a leader's commit index."""
        return self._has_caught_up

    @property
    def wants_step(self) -> bool:
        """Whether another step has work to do without new input: sync, respond, apply, or commit as the sole master."""
        is_alone = not self._others and self.is_raft_leader and self.commit_index < self._last_index
        return (
            bool(self._pending_responses)
            or self._raft_log.is_dirty
            or is_alone
            or self.applied_index < self.commit_index
        )

    @property
    def tick_delay_s(self) -> float:
        """Seconds until `step` must be called again, if no message or proposal arrives earlier."""
        if not self._others and len(self.state.members) < 2 and self.is_ready_leader:
            return SOLE_TICK_S
        if self.leader_id is None or self.is_raft_leader:
            return HEARTBEAT_INTERVAL_S / 2
        # An append restarts the election timer with at least three periods, so it cannot expire before this delay.
        return max(HEARTBEAT_INTERVAL_S / 2, min(2 * HEARTBEAT_INTERVAL_S, self._engine.election_at_s() - now_s()))

    @property
    def has_lease(self) -> bool:
        """Whether this master holds the leader lease, which guarantees that there is no other leader."""
        return self.is_ready_leader and self.elections.has_lease()

    @property
    def may_read(self) -> bool:
        """Whether reading `state` right now is linearizable."""
        return self.has_lease and self.applied_index == self.commit_index

    @property
    def _last_index(self) -> int:
        return int(self._raft_log[-1][1])

    def stats(self, traffic: Traffic, queued_bytes: dict[str, int], proposals: int) -> RaftStats:
        """Combine the consensus counters with the given transport and proposal counters."""
        last = self._last_index
        followers = self.replication.receivers if self.is_raft_leader else ()
        listed = {each.id for each in self.voters.members} or self._transport.nodes
        return RaftStats(
            last_index=last,
            commit_index=self.commit_index,
            applied_index=self.applied_index,
            has_lease=self.has_lease,
            elections=self._engine.elections,
            pre_votes=self.elections.pre_votes,
            syncs=self._raft_log.syncs,
            traffic=traffic,
            proposals=proposals,
            queued_bytes=queued_bytes,
            peer_lag={node.id: last - self.replication.match_index(node) for node in followers if node.id in listed},
            snapshot=self._snapshots.stats,
            clocks=self.elections.clock_guard.clocks.stats(now_s()),
        )

    def propose(self, payload: bytes, callback: Callback, *, is_urgent: bool = False) -> None:
        """Queue a command for a following step to append or forward (see batching.py)."""
        self._engine.propose(payload, callback)
        self._batcher.is_urgent |= is_urgent

    def step(self) -> None:
        """Do all work that is due: sync, respond, campaign, commit, apply, append and send."""
        self._install_received()
        self._make_durable()
        self._follow_members()
        may_campaign = self.elections.advance()
        self.elections.clock_guard.transfer_if_skewed(self.transfer)
        self._engine.tick(may_campaign=may_campaign)
        self._follow_members()
        if self.is_raft_leader:
            self.replicate(is_heartbeat=False)
            self._has_caught_up |= self.is_ready_leader
        else:
            self.replication.clear()
        if not self.is_raft_leader and self._engine.leader() is not None:
            self._has_caught_up |= 0 < self._leader_commit_index <= self.applied_index

    def _make_durable(self) -> None:
        """Sync the log, then send the responses that waited for it (rule 7)."""
        if self._raft_log.is_dirty and self._protections.sync_before_response:
            self._raft_log.sync()
        pending, self._pending_responses = self._pending_responses, []
        for node, message in pending:
            self._transport.send(node, message)

    def take_transitions(self) -> list[Transition]:
        """Return the transitions applied since the last call, in order. A snapshot appears as one with no changes."""
        transitions, self._transitions = self._transitions, []
        return transitions

    def forget(self, is_done: Callable[[Callback], bool]) -> None:
        """Drop the proposal callbacks for which `is_done` returns True."""
        self._engine.forget(is_done)

    def become_voter(self) -> None:
        """Promote the local disk to voter (voters.py). It abstains for the rest of the current term."""
        self._engine.abstain()
        self.voters.is_voter = True

    def transfer(self, target_id: str | None) -> int:
        """Ask an up-to-date follower to take over, and return the FAIL_REASON of the request.

        Appends pause briefly, so that a lagging follower can catch up before the next attempt.
        """
        self._batcher.paused_until_s = now_s() + TRANSFER_HOLD_S
        reason = self._engine.transfer_to(self.elections.clock_guard.choose_target(target_id))
        if reason == FAIL_REASON.SUCCESS:
            self.elections.on_transfer_requested()
        return reason

    def close(self) -> None:
        """Close the files and ignore any messages that still arrive."""
        self._transport.setOnMessageReceivedCallback(lambda node, message: None)
        self._snapshots.close()
        self._raft_log.close()

    # Incoming messages

    def receive(self, node: Node, message: Message) -> None:
        """Handle a peer's message. Raises ProtocolViolation if no correct peer could have sent it."""
        if max(message.get("term", 0), message.get("voter_term", 0)) > TERM_MAX:
            raise ProtocolViolation(f"term exceeds the maximum of {TERM_MAX}")
        counts = True
        match message["type"]:
            case "request_vote" | "pre_vote" | "response_vote" | "pre_vote_answer" if not self._is_current_disk(node):
                return
            case "timeout_now" if not self.voters.is_active_voter:
                return
            case "append_entries":
                self._request_sent_us = message["sent_at_us"]
                self.adaptive_timeout.on_append(now_s(), str(node.id), message["term"])
                if message["term"] < self.term:
                    # The sender is a stale leader, so the response must not extend its lease.
                    self._request_sent_us = 0
                    self.respond_to_append(node, False, None, False)
                    return
                self.elections.on_leader_contact()
                self._leader_sent_us = message["sent_at_us"]
                self._leader_commit_index = message["commit_index"]
                if self._snapshots.is_checking:
                    # Treat the message as an empty chunk, which acts as a heartbeat.
                    message.pop("prevLogIdx", None)
                    message["serialized"] = None
                if "serialized" in message:
                    # A chunk proves nothing about the local log, so it must not advance the commit index.
                    message["commit_index"] = self.commit_index
                else:
                    self._adjust_append(node, message)
            case "next_node_idx":
                if not self._is_current_response(message):
                    return
                counts = not message.get("is_learner") and self._is_current_disk(node)
                self.replication.on_response(node, message, counts=counts)
                if counts:
                    self.elections.on_response(node, message["sent_at_us"])
            case "request_vote" if not self.elections.may_vote(message):
                return
            case "pre_vote":
                self.elections.handle_pre_vote(node, message)
                return
            case "pre_vote_answer":
                self.elections.handle_pre_vote_response(node, message)
                return
            case "apply_command" if not is_command(message["command"]):
                raise ProtocolViolation("malformed forwarded command")
        before, last = self._engine.next_index(node), self._last_index
        last_response_s = 0.0 if counts else self._engine.last_response_s(node)
        self._engine.deliver(node, message)
        if not counts:
            self._engine.discount_response(node, last_response_s)
        if "serialized" in message:
            self.respond_to_append(node, False, None, False)
        # A new leader may have truncated local entries. Peers may still hold them, so their outcome is unknown.
        self._engine.fail_commit_waiters(self._last_index + 1, last, FAIL_REASON.UNKNOWN_OUTCOME)
        if message["type"] == "next_node_idx" and message["success"] and not message["reset"]:
            # PySyncObj rewinds to the acknowledged index and would resend entries that are in flight.
            self._engine.set_next_index(node, max(before, self._engine.next_index(node)))

    def _adjust_append(self, node: Node, message: Message) -> None:
        adjust_append(message, self._raft_log, self.commit_index, str(node.id))

    def _is_current_response(self, message: Message) -> bool:
        """Return whether a response belongs to this leader's term (rule 5). Raises ProtocolViolation if invalid."""
        if message["term"] > self.term:
            self._engine.become_follower(message["term"])
        if not self.is_raft_leader or (message["term"] != self.term and self._protections.check_response_term):
            return False
        if message["success"] and not 1 <= message["next_node_idx"] <= self._last_index + 1:
            raise ProtocolViolation(f"peer acknowledged index {message['next_node_idx'] - 1}, beyond the log")
        if message["sent_at_us"] > now_s() * 1e6 + 1:
            raise ProtocolViolation("response echoes a send time in the future, which would extend the lease")
        return True

    def _is_current_disk(self, node: Node) -> bool:
        return self.voters.is_current_disk(str(node.id))

    def admit(self, command: bytes, *, is_forwarded: bool) -> bytes | None:
        """Build a command's log entry with the local time (rule 1), or return None to reject the command.

        A forwarded command arrives as a log entry stamped by the forwarding master.
        """
        if is_forwarded and not is_command(command):
            return None
        entry = stamp(payload_of(command) if is_forwarded else command, self._wall_ms())
        if (is_forwarded or not self.is_raft_leader) and self.voters.is_change(entry):
            return None  # Only a leader knows the state that a change starts from.
        self._batcher.proposed(now_s())
        if is_forwarded:
            self.replication.awaited_index = self._last_index + self._batcher.queued
        return entry

    def may_append(self, entry: bytes) -> bool:
        """Return whether the leader may append a queued entry now.

        Only membership changes are restricted: one at a time, and only after the leader has committed in its own term.
        """
        return not self.voters.is_change(entry) or (self.is_ready_leader and self.voters.may_append(entry))

    def connection_changed(self, node: Node) -> None:
        """Handle a peer connecting or disconnecting. Messages in flight are lost."""
        engine = self._engine
        self._follow_members()
        self.replication.connection_changed(node)
        self.elections.connection_changed()
        if engine.leader() == node and not engine.isNodeConnected(node):
            engine.fail_all_forwarded(FAIL_REASON.UNKNOWN_OUTCOME)

    def _on_unsent(self, node: Node, message: Message) -> None:
        """Fail a forwarded command that was never sent, and so never applied. PySyncObj would keep waiting."""
        if message["type"] == "apply_command" and "request_id" in message:
            self._engine.fail_forwarded(message["request_id"], FAIL_REASON.MISSING_LEADER)

    # Hooks called by SyncEngine

    def apply(self, command: bytes) -> command_pb2.CommandResult | None:
        """Apply the entry after `applied_index`. Raises ApplyFailed on any error."""
        index = self.applied_index + 1
        if command == NO_OP:
            return None
        try:
            if not is_command(command):
                raise ValueError(f"invalid entry of type {command[:1]!r} with {len(command)} bytes")
            transition = self._apply(self.state, payload_of(command), index, time_of(command))
        except UpgradeRequired:
            raise
        except Exception as error:
            raise ApplyFailed(f"log entry {index} cannot be applied: {type(error).__name__}: {error}") from error
        self.state = transition.state
        self._transitions.append(transition)
        self.voters.applied(self.state, index)
        return transition.result

    def may_drain_queue(self) -> bool:
        """Return whether queued proposals may be appended or forwarded now.

        They wait during a leadership transfer and while a batch is filling (batching.py).
        """
        is_batching = self.is_raft_leader and self._batcher.should_wait(self.commit_index, now_s())
        return not is_batching and not self.elections.is_transferring()

    def on_queue_drained(self) -> None:
        """Record that all queued commands were appended or forwarded."""
        self._batcher.appended(self._last_index, now_s())

    def election_timeout_s(self) -> float:
        """Return a new randomized election timeout."""
        timeout_s = self._rng.uniform(self._settings.election_timeout_s_min, self._settings.election_timeout_s_max)
        return timeout_s * self.adaptive_timeout.slowdown(now_s())

    def replicate(self, *, is_heartbeat: bool) -> None:
        """Send followers the entries and commit index that they lack. A heartbeat goes to every connected one."""
        self.replication.send_due(is_heartbeat=is_heartbeat)

    def respond_to_append(self, node: Node, reset: bool, next_index: int | None, success: bool) -> None:
        """Queue the response to an append or a snapshot, tagged with the current term (rule 5)."""
        if success and next_index is None:
            # Acknowledge only the snapshot. Later entries were not compared with the leader's log (rule 4).
            assert self._installed_index is not None
            next_index = self._installed_index + 1
        elif next_index is None:
            next_index = self._last_index + 1
        elif reset and next_index <= self._last_index and self._protections.resume_at_commit:
            # The terms conflict at this index. The logs match up to the commit index, so resume there.
            next_index = self.commit_index + 1
        response: Message = {
            "type": "next_node_idx",
            "next_node_idx": next_index,
            "reset": reset,
            "success": success,
            "term": self.term,
            "sent_at_us": self._request_sent_us,
            "is_learner": not self.voters.is_active_voter,
        }
        self._pending_responses.append((node, response))

    def _align(self, snapshot: Snapshot) -> None:
        if not self._raft_log.align(snapshot.before, snapshot.last):
            self._snapshots.drop_previous()

    def _install_received(self) -> None:
        """Switch to a snapshot from the leader once the store has verified and persisted it."""
        snapshot = self._snapshots.take_received()
        if snapshot is None:
            return
        self._align(snapshot)
        self._engine.set_applied(snapshot.index, has_snapshot=True)
        self._installed_index = snapshot.index
        self.state = snapshot.state
        self._transitions.append(Transition(snapshot.state, command_pb2.CommandResult()))
        self.voters.applied(self.state, snapshot.index)
        self._engine.fail_commit_waiters(0, snapshot.index, FAIL_REASON.UNKNOWN_OUTCOME)
        leader = self._engine.leader()
        if leader is not None:
            self._request_sent_us = self._leader_sent_us
            self.respond_to_append(leader, False, None, True)
