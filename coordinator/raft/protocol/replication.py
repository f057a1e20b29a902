"""The leader's side of replication: what each follower is sent, and what its answers show. Passive, as consensus.py is.

At most APPENDS_IN_FLIGHT_MAX unanswered appends per follower, so commands gather meanwhile; the heartbeat goes
regardless. Nothing but heartbeats to a follower whose connection is congested.

That an entry is committed, followers are told with the next append: a message of its own would cost each master as much
as the entry did, and would have a follower apply the entry while the next one waits for its disk. Such a message goes
at once only while a follower's callers wait for what they proposed, and else with the first step after
COMMIT_NOTIFY_DELAY_S without
an append; there is one every half append period.
"""

from __future__ import annotations

from pysyncobj.node import Node

from coordinator.config.settings import RaftSettings
from coordinator.raft.protocol.engine import Links, SyncEngine, now_s
from coordinator.raft.storage.journal import Journal
from coordinator.raft.storage.snapshot import SnapshotStore
from coordinator.raft.transport.frames import Message

APPEND_BYTES = 1 << 20
"""Bytes of commands in one AppendEntries, the last one excepted: with the largest command it fits a frame."""
APPEND_ENTRIES_MAX = 4096
APPENDS_IN_FLIGHT_MAX = 2
COMMIT_NOTIFY_DELAY_S = 0.005
"""A caller who writes one thing after the other is back well within it."""


class Replication:
    """What one leader knows of its followers."""

    def __init__(
        self, engine: SyncEngine, journal: Journal, snapshots: SnapshotStore, transport: Links, settings: RaftSettings
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._snapshots = snapshots
        self._transport = transport
        self._settings = settings
        self._others = [transport.nodes[id] for id in sorted(transport.nodes)]
        self._in_flight: dict[Node, int] = {}
        self._commit_sent: dict[Node, int] = {}
        self._commit_index = 0
        self._committed_s = 0.0
        """When the commit index was first seen as it is."""
        self.awaited_index = 0
        """Callers of followers wait for entries up to this one."""
        self._learners: dict[Node, int] = {}
        """Followers whose latest answer did not count, and how far their log is known to be this leader's."""
        self._has_responded: set[Node] = set()
        """Followers that have answered over the present connection, in this leader's time."""

    # What answers show

    def on_response(self, node: Node, message: Message, *, counts: bool) -> None:
        """A follower has answered in this term; `counts` when its disk speaks for it (voters.py)."""
        self._in_flight[node] = max(0, self._in_flight.get(node, 0) - 1)
        self._has_responded.add(node)
        if counts:
            self._learners.pop(node, None)
        else:
            known = max(self._learners.get(node, 0), message["next_node_idx"] - 1 if message["success"] else 0)
            self._learners[node] = known

    def match_index(self, node: Node) -> int:
        """Index up to which a follower's log is known to be this leader's."""
        return self._learners.get(node, self._engine.match_index(node))

    def peer_progress(self, id: str) -> tuple[bool, int] | None:
        """Whether a follower's latest answer counted, and up to which index its log is the leader's.

        None before it has answered over the present connection: what an earlier one showed may be of another disk.
        """
        node = self._transport.nodes[id]
        return (node not in self._learners, self.match_index(node)) if node in self._has_responded else None

    def clear(self) -> None:
        """This master does not lead (any more)."""
        self._learners.clear()
        self._has_responded.clear()
        # What a deposed leader sent is answered with a later term, which counts for nothing, or not at all.
        self._in_flight.clear()
        self._commit_sent.clear()

    def connection_changed(self, node: Node) -> None:
        """A peer came or went: what was on the way is lost."""
        self._learners.pop(node, None)
        self._has_responded.discard(node)
        self._in_flight.pop(node, None)
        self._commit_sent.pop(node, None)
        self._snapshots.cancelTransmisstion(node)
        if matched := self._engine.match_index(node):
            self._engine.set_next_index(node, matched + 1)

    # What followers are sent

    def send_due(self, *, is_heartbeat: bool) -> None:
        """Sends each follower what it lacks, and news of the commit index; a heartbeat goes in any case."""
        if is_heartbeat:
            self._engine.heartbeat_after(self._settings.heartbeat_interval_s)
        last_index, commit_index = int(self._journal[-1][1]), self._engine.raftCommitIndex
        if commit_index != self._commit_index:
            self._commit_index, self._committed_s = commit_index, now_s()
        # What of the commit index is worth a message of its own.
        notify_index = (
            commit_index
            if now_s() >= self._committed_s + COMMIT_NOTIFY_DELAY_S
            else min(commit_index, self.awaited_index)
        )
        for node in self._others:
            if not self._engine.isNodeConnected(node):
                continue
            next_index = min(self._engine.next_index(node), last_index + 1)
            lacks = next_index <= last_index or self._commit_sent.get(node, 0) < notify_index
            has_room = self._in_flight.get(node, 0) < APPENDS_IN_FLIGHT_MAX
            if not is_heartbeat and not (lacks and has_room):
                continue
            if next_index <= self._journal[0][1]:
                self._send_snapshot(node, is_heartbeat=is_heartbeat)
            else:
                self._send_append(node, next_index)

    def _head(self) -> Message:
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
        before = {"prevLogIdx": next_index - 1, "prevLogTerm": self._journal.term_at(next_index - 1)}
        self._transport.send(node, self._head() | before | {"entries": entries})

    def _send_snapshot(self, node: Node, *, is_heartbeat: bool) -> None:
        """Sends chunks until the connection has enough; without any only a heartbeat, as its answer asks again."""
        head = self._head()
        while (chunk := self._snapshots.getTransmissionData(node)) is not None or is_heartbeat:
            is_heartbeat = False
            if not self._transport.send(node, head | {"serialized": chunk}) or chunk is None:
                return
            if chunk[2]:
                self._engine.set_next_index(node, self._journal[1][1] + 1)
                return
