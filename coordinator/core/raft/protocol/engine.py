"""Adapter for PySyncObj 0.3.17, and the only module that uses its private names. consensus.py holds the rules.

`SyncEngine` overrides the unsafe or slow methods under their mangled names and delegates them to `Hooks`. It also
provides an accessor for each private field that the protocol needs. pyproject.toml pins the exact version. Reread
`syncobj.py` before upgrading; tests/unit/coordinator/core/raft/test_engine.py detects names that have changed.

Elections and leases read `pysyncobj.syncobj.monotonicTime`. It is set to the clock in common/model/clock.py,
because PySyncObj's own clock stops during system suspend. The simulator patches the same name.
"""

from __future__ import annotations

import _socket
import math
import socket
from collections.abc import Callable
from typing import Any, Protocol

import pysyncobj.syncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.node import Node

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model.clock import monotonic_s
from coordinator.core.raft.storage.log import RaftEntry, RaftLog
from coordinator.core.raft.transport.frames import Message

# Importing PySyncObj replaces these functions, process-wide, with Windows shims that raise on other systems. Restore
# the originals, which exist on every platform since Python 3.4.
socket.inet_pton = _socket.inet_pton
socket.inet_ntop = _socket.inet_ntop

pysyncobj.syncobj.monotonicTime = monotonic_s

COMPACTION_S = 3600.0
"""Maximum interval between snapshots, provided that the log has new entries."""
LOG_BYTES_MAX = 64 << 20
"""Log size that triggers a snapshot regardless of the entry count. The log is also held in memory."""
COMPACTION_RETRY_S = 10.0
APPLY_S = 0.02
"""Time budget for applying entries in one step. One entry can hold 200 commands and take about 10 ms."""

Callback = Callable[[command_pb2.CommandResult | None, int], None]
"""A proposal's completion callback, called once with (result, FAIL_REASON). The result is None unless SUCCESS."""


CANDIDATE, LEADER = 1, 2
"""PySyncObj's role numbers."""
HEARTBEAT_INTERVAL_S = 0.05
"""Seconds between the leader's heartbeats. At most a third of the shortest election timeout that is configurable."""
QUORUM_TIMEOUT_S_MIN = 3.0
"""A leader steps down after this long without a majority, or after 1.5 election timeouts if that is longer."""
PROPOSALS_MAX = 10_000
"""Proposals in flight at one master before it rejects more."""


def now_s() -> float:
    """Return PySyncObj's monotonic time in seconds."""
    return float(pysyncobj.syncobj.monotonicTime())


class Links(Protocol):
    """A message transport: PeerTransport or a simulated network. Must also be a `pysyncobj.transport.Transport`."""

    self_id: str
    nodes: dict[str, Node]
    on_unsent: Callable[[Node, Message], None]

    def send(self, node: Node, message: Message) -> bool: ...

    def is_congested(self, node: Node) -> bool: ...

    def disk_of(self, id: str) -> str: ...

    def election_timeout_s_min(self, id: str) -> float: ...

    def setOnMessageReceivedCallback(self, callback: Any) -> None: ...

    def setOnNodeConnectedCallback(self, callback: Any) -> None: ...


class Hooks(Protocol):
    """The operations that `Consensus` performs on behalf of PySyncObj."""

    def admit(self, command: bytes, *, is_forwarded: bool) -> bytes | None:
        """Return the log entry for a command, or None to reject it."""

    def may_append(self, entry: bytes) -> bool:
        """Return whether the leader may append a queued entry now."""

    def apply(self, command: bytes) -> command_pb2.CommandResult | None:
        """Apply the next committed entry."""

    def may_drain_queue(self) -> bool:
        """Return whether queued proposals may be appended or forwarded now."""

    def on_queue_drained(self) -> None:
        """Record that all queued proposals were appended or forwarded."""

    def election_timeout_s(self) -> float:
        """Return a new randomized election timeout."""

    def replicate(self, *, is_heartbeat: bool) -> None:
        """Send followers the entries and commit index that they lack. A heartbeat goes to every connected one."""

    def respond_to_append(self, node: Node, reset: bool, next_index: int | None, success: bool) -> None:
        """Answer the leader's AppendEntries. `reset` asks the leader to resend its log from `next_index`."""

    def connection_changed(self, node: Node) -> None:
        """Handle a peer connecting or disconnecting."""


class _NoPoller:
    """Replaces the poller that PySyncObj runs after each tick, since it owns no sockets here."""

    def poll(self, timeout: float) -> None:
        pass


class SyncEngine(SyncObj):  # type: ignore[misc]
    """PySyncObj with its unsafe parts delegated. Add no properties: its constructor would evaluate them too early."""

    def __init__(
        self, hooks: Hooks, self_id: str, others: list[Node], settings: RaftSettings, transport: Links, random_bits: int
    ) -> None:
        self._hooks = hooks
        self._compaction_retry_at_s = 0.0
        self.elections = 0
        """Number of elections started."""
        super().__init__(Node(self_id), others, conf=_conf(settings), transport=transport)
        # Responses to forwarded commands are matched by id alone. Start at a random id, so that a response meant for
        # the previous process cannot acknowledge a command that the leader never received.
        self._SyncObj__commandsLocalCounter = random_bits

    # Overrides called by PySyncObj

    def _applyCommand(self, command: bytes, callback: Any, commandType: int | None = None) -> None:
        # For a forwarded command, `callback` is (node, request id), or None if no response is wanted.
        entry = self._hooks.admit(command, is_forwarded=callback is None or isinstance(callback, tuple))
        if entry is None:
            self._SyncObj__callErrCallback(FAIL_REASON.REQUEST_DENIED, callback)
        else:
            super()._applyCommand(entry, callback, None)

    def _SyncObj__parseChangeClusterRequest(self, entry: bytes) -> bytes | None:
        # These two let the leader check each entry just before it is appended. PySyncObj itself changes no members.
        return entry if self._isLeader() else None

    def _SyncObj__changeCluster(self, entry: bytes) -> bool:
        return self._hooks.may_append(entry)

    def _SyncObj__setState(self, role: int) -> None:
        self.elections += role == CANDIDATE
        super()._SyncObj__setState(role)

    def _SyncObj__onBecomeLeader(self) -> None:
        super()._SyncObj__onBecomeLeader()
        # A sole voter commits its no-op in this same tick, and learners would apply it.
        if not self.otherNodes:
            self._SyncObj__raftLog.sync()

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        # PySyncObj clears a pending transfer on an append from a later term, but not on a vote in that term. It would
        # then campaign against the leader that it just elected, bypassing leader stickiness.
        if term != self.raftCurrentTerm:
            self._SyncObj__transferInProgress = False
        super()._SyncObj__setCurrentTerm(term, voted_for)

    def _checkCommandsToApply(self) -> None:
        if self._hooks.may_drain_queue():
            super()._checkCommandsToApply()
            self._hooks.on_queue_drained()

    def _SyncObj__applyLogEntries(self) -> bool:
        # PySyncObj applies all committed entries at once. After a restart that is the entire log since the snapshot,
        # which would block the new leader's heartbeats.
        commit_index, until_s = self._SyncObj__raftCommitIndex, now_s() + APPLY_S
        try:
            while self._SyncObj__raftLastApplied < commit_index:
                self._commit_up_to(self._SyncObj__raftLastApplied + 1)
                super()._SyncObj__applyLogEntries()
                if now_s() >= until_s:
                    break
        finally:
            self._commit_up_to(commit_index)
        return False

    def _commit_up_to(self, index: int) -> None:
        self._SyncObj__raftCommitIndex: int = index

    def _SyncObj__tryLogCompaction(self) -> None:
        # Retry periodically: there may be nothing to snapshot just after startup, and a write can fail.
        if self._SyncObj__raftLog.size_bytes > LOG_BYTES_MAX and now_s() >= self._compaction_retry_at_s:
            self._compaction_retry_at_s = now_s() + COMPACTION_RETRY_S
            self.forceLogCompaction()
        super()._SyncObj__tryLogCompaction()

    def rewrite_snapshot(self) -> None:
        """Force a snapshot even if one exists at the same index, which PySyncObj would skip."""
        self._SyncObj__lastSerializedEntry = 0
        self.forceLogCompaction()

    def _SyncObj__doApplyCommand(self, command: bytes) -> command_pb2.CommandResult | None:
        return self._hooks.apply(command)

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._hooks.election_timeout_s()

    def _SyncObj__sendAppendEntries(self) -> None:
        self._hooks.replicate(is_heartbeat=True)

    def _SyncObj__sendNextNodeIdx(
        self, node: Node, reset: bool = False, nextNodeIdx: int | None = None, success: bool = False
    ) -> None:
        self._hooks.respond_to_append(node, reset, nextNodeIdx, success)

    def _SyncObj__onNodeConnected(self, node: Node) -> None:
        super()._SyncObj__onNodeConnected(node)
        self._hooks.connection_changed(node)

    def _SyncObj__onNodeDisconnected(self, node: Node) -> None:
        super()._SyncObj__onNodeDisconnected(node)
        self._hooks.connection_changed(node)

    # Accessors

    def install_storage(self, raft_log: RaftLog, snapshots: Any, term: int, voted_for: str | None) -> None:
        """Replace PySyncObj's log, serializer and poller, and restore the term and vote."""
        self._poller = _NoPoller()
        self._SyncObj__serializer = snapshots
        self._SyncObj__raftLog = raft_log
        self._SyncObj__raftCurrentTerm = term
        self._SyncObj__votedForNodeId = voted_for

    def set_peers(self, voters: list[Node], others: list[Node]) -> None:
        """Set the peers whose votes and acknowledgements count, and the `others` that may receive the log."""
        self._SyncObj__otherNodes, self._SyncObj__readonlyNodes = set(voters), set(others)
        for node in (*voters, *others):
            self._SyncObj__raftNextIndex.setdefault(node, self.last_entry()[0] + 1)
            self._SyncObj__raftMatchIndex.setdefault(node, 0)
            self._SyncObj__lastResponseTime.setdefault(node, now_s())

    def set_applied(self, index: int, *, has_snapshot: bool) -> None:
        """Mark the entries up to `index` as committed and applied, and optionally as covered by a snapshot."""
        self._SyncObj__raftLastApplied = index
        self._commit_up_to(max(self.raftCommitIndex, index))
        if has_snapshot:
            self._SyncObj__lastSerializedEntry = index - 1

    def deliver(self, node: Node, message: Message) -> None:
        """Pass a message to PySyncObj."""
        self._SyncObj__onMessageReceived(node, message)

    def tick(self, *, may_campaign: bool) -> None:
        """Run one PySyncObj tick, suppressing elections unless `may_campaign` is set.

        PySyncObj reads the clock again, so its election timer can expire after the caller checked it.
        """
        if may_campaign:
            self.doTick(0.0)
            return
        deadline_s: float = self._SyncObj__raftElectionDeadline
        self._SyncObj__raftElectionDeadline: float = math.inf
        try:
            self.doTick(0.0)
        finally:
            if self._SyncObj__raftElectionDeadline == math.inf:
                self._SyncObj__raftElectionDeadline = deadline_s

    def heartbeat_after(self, seconds: float) -> None:
        """Schedule the next heartbeat."""
        self._SyncObj__newAppendEntriesTime = now_s() + seconds

    def election_at_s(self) -> float:
        """Return when the election timer expires."""
        return self._SyncObj__raftElectionDeadline

    def has_election_due(self) -> bool:
        """Return whether PySyncObj would campaign at its next tick."""
        is_due = self._SyncObj__raftElectionDeadline < now_s()
        return is_due and self.role_number() != LEADER and bool(self._SyncObj__connectedNodes)

    def is_transfer_target(self) -> bool:
        """Return whether this master is acting on the leader's request to take over."""
        return bool(self._SyncObj__transferInProgress)

    def postpone_election(self) -> None:
        """Restart the election timer, forget the leader, and fail the proposals forwarded to it."""
        self._SyncObj__raftElectionDeadline = now_s() + self._hooks.election_timeout_s()
        self._SyncObj__raftLeader = None
        self.fail_all_forwarded(FAIL_REASON.LEADER_CHANGED)

    def delay_campaign(self, seconds: float) -> None:
        """Prevent campaigning for at least `seconds`."""
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, now_s() + seconds)

    def campaign(self) -> None:
        """Make PySyncObj start an election at its next tick."""
        self._SyncObj__raftElectionDeadline = 0.0

    def transfer_to(self, id: str | None) -> int:
        """Ask an up-to-date follower (the most complete one if `id` is None) to take over. Returns a FAIL_REASON."""
        reasons: list[int] = []
        target = None if id is None else Node(id)
        self.transferLeadership(target, lambda _, reason: reasons.append(reason))
        return reasons[0]

    def become_follower(self, term: int) -> None:
        """Step down, adopting `term` without a vote if it is higher."""
        if term > self.raftCurrentTerm:
            self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(0)
        self._SyncObj__raftLeader = None
        self._SyncObj__raftElectionDeadline = now_s() + self._hooks.election_timeout_s()

    def is_leader(self) -> bool:
        """Return whether this master is the elected leader."""
        return bool(self._isLeader())

    def leader(self) -> Node | None:
        """Return the last known leader, even if it is unreachable."""
        return self._getLeader()

    def propose(self, command: bytes, callback: Callback) -> None:
        """Queue a command. `callback` receives the outcome."""
        self._applyCommand(command, callback)

    def role_number(self) -> int:
        """Return 0 for a follower, 1 for a candidate and 2 for a leader."""
        return int(self._SyncObj__raftState)

    def last_entry(self) -> tuple[int, int]:
        """Return the index and term of the last log entry."""
        _, index, term = self._SyncObj__raftLog[-1]
        return int(index), int(term)

    def no_op_index(self) -> int:
        """Return the index of the no-op entry that opened this leader's term."""
        return int(self._SyncObj__noopIDx)

    def next_index(self, node: Node) -> int:
        """Return the next index to send to a follower, or 0 if this master has never led."""
        return int(self._SyncObj__raftNextIndex.get(node, 0))

    def set_next_index(self, node: Node, index: int) -> None:
        """Set the next index to send to a follower."""
        self._SyncObj__raftNextIndex[node] = index

    def match_index(self, node: Node) -> int:
        """Return the highest index known to be replicated on a follower, or 0."""
        return int(self._SyncObj__raftMatchIndex.get(node, 0))

    def discount_response(self, node: Node, last_response_s: float) -> None:
        """Undo a non-voter response's effect on the match index and liveness, keeping only the next index."""
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = last_response_s

    def last_response_s(self, node: Node) -> float:
        """Return the time of a follower's last response."""
        return float(self._SyncObj__lastResponseTime[node])

    def abstain(self) -> None:
        """Record a vote for this master itself, so that it cannot vote for a candidate in the current term."""
        self._SyncObj__setCurrentTerm(self.raftCurrentTerm, self.selfNode.id)

    def entries_from(self, index: int, count_max: int, bytes_max: int) -> list[RaftEntry]:
        """Return entries starting at `index`: at least one if any exists. The last may exceed `bytes_max`."""
        entries: list[RaftEntry] = self._SyncObj__getEntries(index, count_max, bytes_max)
        return entries

    # Proposal callbacks, which wait first for the leader's response and then for the commit

    def fail_forwarded(self, request_id: int, reason: int) -> None:
        """Fail one proposal that awaits the leader's response."""
        callback = self._SyncObj__commandsWaitingReply.pop(request_id, None)
        if callback is not None:
            callback(None, reason)

    def fail_all_forwarded(self, reason: int) -> None:
        """Fail all proposals that await the leader's response."""
        waiting: dict[int, Callback] = self._SyncObj__commandsWaitingReply
        for request_id in sorted(waiting):
            waiting.pop(request_id)(None, reason)

    def fail_commit_waiters(self, first: int, last: int, reason: int) -> None:
        """Fail the proposals that await the commit of entries `first` to `last`, inclusive."""
        commits = self._SyncObj__commandsWaitingCommit
        for index in [index for index in sorted(commits) if first <= index <= last]:
            for _, callback in commits.pop(index):
                callback(None, reason)

    def forget(self, is_done: Callable[[Callback], bool]) -> None:
        """Drop the callbacks of pending proposals for which `is_done` returns True, without calling them."""
        replies = self._SyncObj__commandsWaitingReply
        for number in [number for number, callback in replies.items() if is_done(callback)]:
            del replies[number]
        commits = self._SyncObj__commandsWaitingCommit
        for index in list(commits):
            commits[index] = [waiting for waiting in commits[index] if not is_done(waiting[1])]
            if not commits[index]:
                del commits[index]


def _conf(settings: RaftSettings) -> Any:
    return SyncObjConf(
        autoTick=False,
        raftMinTimeout=settings.election_timeout_s_min,
        raftMaxTimeout=settings.election_timeout_s_max,
        appendEntriesPeriod=HEARTBEAT_INTERVAL_S,
        leaderFallbackTimeout=max(QUORUM_TIMEOUT_S_MIN, 1.5 * settings.election_timeout_s_max),
        # Unused by our transport, but PySyncObj compares it with the election timeout.
        connectionTimeout=settings.election_timeout_s_max,
        # Stops PySyncObj from sending between heartbeats and from creating a pipe. `Consensus.step` sends instead.
        appendEntriesUseBatch=True,
        commandsQueueSize=PROPOSALS_MAX,
        commandsWaitLeader=False,
        logCompactionMinEntries=max(2, settings.snapshot_entries),
        logCompactionMinTime=COMPACTION_S,
        dynamicMembershipChange=True,
        useFork=False,
        journalFile=None,
        fullDumpFile=None,
    )
