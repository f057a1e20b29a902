"""The mutable working copy of the state for one command.

A handler reads and writes a `Draft`. On success, `finish` returns the new State. If the handler raises `Refused`, the
draft is discarded. Within a batch each draft builds on the previous one, because creating a State would add a tenth to
the cost of each command. The draft maintains derived maps and enforces retention limits.
"""

from __future__ import annotations

from dataclasses import fields, replace
from operator import attrgetter
from typing import cast

from coordinator.common.model import ClusterSettings, LogRecord, Move, MovePhase, Node, Shard, WallMs
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.node import count_copies
from coordinator.core.machine.shard_index import update_index
from coordinator.core.machine.state import Change, MoveChanged, NodeChanged, SettingsChanged, ShardChanged, State

EVENTS_KEPT = 10_000
"""Maximum number of events in the replicated event log. They take about 2 MiB."""
ENDED_MOVES_KEPT = 500
_state_fields = attrgetter(*(field.name for field in fields(State)))


class Draft:
    """The state being modified by one command, and the changes made so far."""

    def __init__(self, before: State | Draft, index: int, time_ms: WallMs, cause: str) -> None:
        # A draft has the fields of a state, under the same names.
        state = cast("State", before)
        self.index = index
        self.time_ms = time_ms
        self.cause = cause
        self.cluster_id = state.cluster_id
        self.cluster_version = state.cluster_version
        self.settings = state.settings
        self.masters = state.masters
        self.members = state.members
        self.nodes = state.nodes
        self.shards = state.shards
        self.moves = state.moves
        self.tables = state.tables
        self.results = state.results
        self.result_order = state.result_order
        self.next_result_position = state.next_result_position
        self.move_of_shard = state.move_of_shard
        self.shard_index = state.shard_index
        self.next_shard_id = state.next_shard_id
        self.next_move_id = state.next_move_id
        self.lossy_recoveries = state.lossy_recoveries
        self.changes: list[Change] = []
        self.records: list[LogRecord] = []
        self.created_ids: list[int] = []
        self.started_move_id = 0
        self.scheduled_at_ms = 0
        self.ended_moves = state.ended_moves
        self.events = state.events
        self.next_event_sequence = state.next_event_sequence

    def finish(self) -> State:
        """Return the new state."""
        # The field list comes from State: a field that the draft lacks raises instead of resetting to its default.
        return State(*_state_fields(self))

    def record(self, kind: str, subject: str | int, message: str) -> None:
        """Append an event to the event log."""
        event = LogRecord(self.next_event_sequence, self.index, self.time_ms, kind, str(subject), message, self.cause)
        self.records.append(event)
        self.events = self.events.set(event.sequence, event)
        self.next_event_sequence += 1
        if len(self.events) > EVENTS_KEPT:
            self.events = self.events.delete(event.sequence - EVENTS_KEPT)

    def node(self, node_id: str) -> Node:
        """Return a worker. Raises Refused if it does not exist."""
        node = self.nodes.get(node_id)
        if node is None:
            raise Refused(RefusalReason.NOT_FOUND, f"there is no worker {node_id!r}; see `clusterctl nodes list`")
        return node

    def put_node(self, node: Node) -> None:
        """Insert or replace a worker, and timestamp a state change."""
        before = self.nodes.get(node.id)
        if before is None or before.state is not node.state:
            node = replace(node, state_since_ms=self.time_ms)
        if node != before:
            self.nodes = self.nodes.set(node.id, node)
            self.changes.append(NodeChanged(before, node))

    def drop_node(self, node: Node) -> None:
        """Delete a worker."""
        self.nodes = self.nodes.delete(node.id)
        self.changes.append(NodeChanged(node, None))

    def shard(self, shard_id: int) -> Shard:
        """Return a shard. Raises Refused if it does not exist."""
        shard = self.shards.get(shard_id)
        if shard is None:
            raise Refused(RefusalReason.NOT_FOUND, f"there is no shard {shard_id}; see `clusterctl shards list`")
        return shard

    def put_shard(self, shard: Shard) -> Shard:
        """Insert or replace a shard, update its generation, and return the stored value."""
        if shard.eligible:
            # Eligibility ends as soon as any possible primary could acknowledge a write.
            needed = (max(self.nodes[name].min_in_sync, self.settings.min_in_sync) for name in shard.in_sync)
            copies = count_copies(self.nodes, shard.in_sync)
            is_writable = any(copies >= count for count in needed)
            eligible = () if is_writable else tuple(name for name in shard.eligible if name not in shard.in_sync)
            shard = replace(shard, eligible=eligible)
        before = self.shards.get(shard.id)
        if (tail := shard.unacknowledged) and not tail.epoch and not (shard.eligible and before and before.eligible):
            shard = replace(shard, unacknowledged=None)
        if shard == before:
            return shard
        if shard.generation != self.index:
            shard = replace(shard, generation=self.index)
        self.shard_index = update_index(self.shard_index, shard.id, before, shard)
        self.shards = self.shards.set(shard.id, shard)
        self.changes.append(ShardChanged(before, shard))
        return shard

    def next_epoch(self, shard: Shard) -> int:
        """Return the epoch for a change to the shard. Call this before updating the shard's move.

        During a handoff, epoch + 1 is reserved for the successor, which may already be serving in it
        (worker_agent/cluster/replication/handoff.py). Every change except the cutover skips that epoch.
        """
        move = self.move_on(shard.id)
        is_reserved = move is not None and move.phase is MovePhase.HANDOFF and not move.kind.is_split_or_merge
        return shard.epoch + (2 if is_reserved else 1)

    def drop_shard(self, shard: Shard) -> None:
        """Delete a shard."""
        self.shard_index = update_index(self.shard_index, shard.id, self.shards[shard.id], None)
        self.shards = self.shards.delete(shard.id)
        self.changes.append(ShardChanged(shard, None))

    def move(self, move_id: int) -> Move:
        """Return a running move. Raises Refused if it has ended or does not exist."""
        move = self.moves.get(move_id)
        if move is None:
            known = move_id in self.ended_moves
            why = "has already ended" if known else "does not exist"
            reason = RefusalReason.PRECONDITION if known else RefusalReason.NOT_FOUND
            raise Refused(reason, f"move {move_id} {why}; see `clusterctl moves list --all`")
        return move

    def move_on(self, shard_id: int) -> Move | None:
        """Return the shard's running move, if any."""
        move_id = self.move_of_shard.get(shard_id)
        return None if move_id is None else self.moves[move_id]

    def put_move(self, move: Move) -> None:
        """Insert or replace a move, timestamp a phase change, and archive the move if it has ended."""
        before = self.moves.get(move.id)
        if before is None or before.phase is not move.phase:
            move = replace(move, phase_since_ms=self.time_ms)
        if move.has_ended:
            self.moves = self.moves.delete(move.id)
            for shard_id in move.shard_ids:
                self.move_of_shard = self.move_of_shard.delete(shard_id)
            self.ended_moves = self.ended_moves.set(move.id, move)
            if len(self.ended_moves) > ENDED_MOVES_KEPT:
                self.ended_moves = self.ended_moves.delete(min(self.ended_moves))
        else:
            self.moves = self.moves.set(move.id, move)
            for shard_id in move.shard_ids:
                self.move_of_shard = self.move_of_shard.set(shard_id, move.id)
        self.changes.append(MoveChanged(before, move))

    def put_settings(self, settings: ClusterSettings) -> None:
        """Replace the settings."""
        if settings != self.settings:
            self.changes.append(SettingsChanged(self.settings, settings))
            self.settings = settings
