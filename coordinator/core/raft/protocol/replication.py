"""Log replication and flow control on the leader.

Each follower has at most APPENDS_IN_FLIGHT_MAX unanswered appends; further entries accumulate into the next one.
Heartbeats are exempt. A congested follower receives only heartbeats.

The commit index normally travels with the next append. A separate message would cost as much as the entry itself, and
the follower would be applying one entry while the next waits for its fsync. A separate message is sent immediately only
if a follower's callers are waiting for the commit. Otherwise it is sent at the first step after COMMIT_NOTIFY_DELAY_S
without an append. Steps run at least every half append period.
"""

from __future__ import annotations

from pysyncobj.node import Node

from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S, Links, SyncEngine, now_s
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.snapshot import SnapshotStore
from coordinator.core.raft.transport.frames import Message

APPEND_BYTES = 1 << 20
"""Maximum total size of the commands in one AppendEntries, not counting its last entry.

The message fits in a frame even if that entry is the largest possible command.
"""
APPEND_ENTRIES_MAX = 4096
APPENDS_IN_FLIGHT_MAX = 2
COMMIT_NOTIFY_DELAY_S = 0.005
"""Seconds that a new commit index waits for an append to carry it to followers, before it is sent separately.

This is long enough for a sequential writer to send its next command.
"""


class Replication:
    """The leader's replication progress for each follower."""

    def __init__(self, engine: SyncEngine, raft_log: RaftLog, snapshots: SnapshotStore, transport: Links) -> None:
        self._engine = engine
        self._raft_log = raft_log
        self._snapshots = snapshots
        self._transport = transport
        self.receivers: list[Node] = []
        """The peers that are sent the log."""
        self._in_flight: dict[Node, int] = {}
        self._commit_sent: dict[Node, int] = {}
        self._commit_index = 0
        self._committed_s = 0.0
        """When the commit index last changed."""
        self.awaited_index = 0
        """Log index of the latest command that a follower forwarded to this leader.

        Commits up to this index are announced without delay, because a caller is waiting on that follower.
        """
        self._learners: dict[Node, int] = {}
        """Match index of each follower whose latest response came from a non-voting disk."""
        self._has_responded: set[Node] = set()
        """Followers that have responded to this leader on their current connection."""

    # Responses

    def on_response(self, node: Node, message: Message, *, counts: bool) -> None:
        """Record a response in the current term. `counts` is True if it came from a voting disk (voters.py)."""
        self._in_flight[node] = max(0, self._in_flight.get(node, 0) - 1)
        self._has_responded.add(node)
        if counts:
            self._learners.pop(node, None)
        else:
            known = max(self._learners.get(node, 0), message["next_node_idx"] - 1 if message["success"] else 0)
            self._learners[node] = known

    def match_index(self, node: Node) -> int:
        """Return the highest index known to be replicated on a follower or learner."""
        return self._learners.get(node, self._engine.match_index(node))

    def peer_progress(self, id: str) -> tuple[bool, int] | None:
        """Return `(is voter, match index)` according to a follower's latest response.

        Returns None until it responds on the current connection, since earlier responses may be from another disk.
        """
        node = self._transport.nodes[id]
        return (node not in self._learners, self.match_index(node)) if node in self._has_responded else None

    def clear(self) -> None:
        """Reset all progress. Called while this master is not the leader."""
        self._learners.clear()
        self._has_responded.clear()
        # A deposed leader's appends get no response in their own term, so these counts would never drain.
        self._in_flight.clear()
        self._commit_sent.clear()

    def connection_changed(self, node: Node) -> None:
        """Reset a peer's progress when it connects or disconnects. Messages in flight are lost."""
        self._learners.pop(node, None)
        self._has_responded.discard(node)
        self._in_flight.pop(node, None)
        self._commit_sent.pop(node, None)
        self._snapshots.cancelTransmisstion(node)
        if matched := self._engine.match_index(node):
            self._engine.set_next_index(node, matched + 1)

    # Sending

    def send_due(self, *, is_heartbeat: bool) -> None:
        """Send missing entries and commit index updates. A heartbeat goes to every connected follower."""
        if is_heartbeat:
            self._engine.heartbeat_after(HEARTBEAT_INTERVAL_S)
        last_index, commit_index = int(self._raft_log[-1][1]), self._engine.raftCommitIndex
        if commit_index != self._commit_index:
            self._commit_index, self._committed_s = commit_index, now_s()
        # The highest commit index that justifies a separate message.
        notify_index = (
            commit_index
            if now_s() >= self._committed_s + COMMIT_NOTIFY_DELAY_S
            else min(commit_index, self.awaited_index)
        )
        for node in self.receivers:
            if not self._engine.isNodeConnected(node):
                continue
            next_index = min(self._engine.next_index(node), last_index + 1)
            is_behind = next_index <= last_index or self._commit_sent.get(node, 0) < notify_index
            has_room = self._in_flight.get(node, 0) < APPENDS_IN_FLIGHT_MAX
            if not is_heartbeat and not (is_behind and has_room):
                continue
            if next_index <= self._raft_log[0][1]:
                self._send_snapshot(node, is_heartbeat=is_heartbeat)
            else:
                self._send_append(node, next_index)

    def _header(self) -> Message:
        return {
            "type": "append_entries",
            "term": self._engine.raftCurrentTerm,
            "commit_index": self._engine.raftCommitIndex,
            "sent_at_us": round(now_s() * 1e6),
        }

    def _send_append(self, node: Node, next_index: int) -> None:
        entries = []
        if not self._transport.is_congested(node):
            entries = self._engine.entries_from(next_index, APPEND_ENTRIES_MAX, APPEND_BYTES)
        self._engine.set_next_index(node, next_index + len(entries))
        self._commit_sent[node] = self._engine.raftCommitIndex
        self._in_flight[node] = self._in_flight.get(node, 0) + 1
        before = {"prevLogIdx": next_index - 1, "prevLogTerm": self._raft_log.term_at(next_index - 1)}
        self._transport.send(node, self._header() | before | {"entries": entries})

    def _send_snapshot(self, node: Node, *, is_heartbeat: bool) -> None:
        """Send chunks until the link is congested.

        An empty chunk is sent only as a heartbeat, because its response would trigger another one.
        """
        header = self._header()
        while (chunk := self._snapshots.getTransmissionData(node)) is not None or is_heartbeat:
            is_heartbeat = False
            if not self._transport.send(node, header | {"serialized": chunk}) or chunk is None:
                return
            if chunk[2]:
                self._engine.set_next_index(node, self._raft_log[1][1] + 1)
                return
