"""One command's change in the making.

A handler reads and writes a `Draft`; when it returns, `finish` gives the new State, and when it raises `Refused` the
draft is thrown away and what was before stands: a State, or inside a batch the draft of the command before, since a
State for each would be a tenth of what a command costs. The draft keeps the derived maps true and the bounded ones
bounded.
"""

from __future__ import annotations

from dataclasses import fields, replace
from operator import attrgetter
from typing import cast

from coordinator.machine.state import Change, MoveChanged, NodeChanged, SettingsChanged, ShardChanged, State
from coordinator.model import ClusterSettings, LogRecord, Move, MovePhase, Node, Shard, WallMs
from coordinator.model.errors import RefusalReason, Refused

EVENTS_KEPT = 10_000
"""Lines of the story in the state; about 2 MiB."""
ENDED_MOVES_KEPT = 500
_state_fields = attrgetter(*(field.name for field in fields(State)))


class Draft:
    """The state as one command is changing it, and what it changed."""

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
        self.nodes = state.nodes
        self.shards = state.shards
        self.moves = state.moves
        self.tables = state.tables
        self.results = state.results
        self.result_order = state.result_order
        self.next_result_position = state.next_result_position
        self.move_of_shard = state.move_of_shard
        self.next_shard_id = state.next_shard_id
        self.next_move_id = state.next_move_id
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
        """Adds a line to the story."""
        line = LogRecord(self.next_event_sequence, self.index, self.time_ms, kind, str(subject), message, self.cause)
        self.records.append(line)
        self.events = self.events.set(line.sequence, line)
        self.next_event_sequence += 1
        if len(self.events) > EVENTS_KEPT:
            self.events = self.events.delete(line.sequence - EVENTS_KEPT)

    def node(self, node_id: str) -> Node:
        """The worker, or a refusal."""
        node = self.nodes.get(node_id)
        if node is None:
            raise Refused(RefusalReason.NOT_FOUND, f"there is no worker {node_id!r}; see `clusterctl nodes list`")
        return node

    def put_node(self, node: Node) -> None:
        """Makes or replaces a worker's record; a new state is stamped with the time."""
        before = self.nodes.get(node.id)
        if before is None or before.state is not node.state:
            node = replace(node, state_since_ms=self.time_ms)
        if node != before:
            self.nodes = self.nodes.set(node.id, node)
            self.changes.append(NodeChanged(before, node))

    def drop_node(self, node: Node) -> None:
        """Forgets a worker."""
        self.nodes = self.nodes.delete(node.id)
        self.changes.append(NodeChanged(node, None))

    def shard(self, shard_id: int) -> Shard:
        """The shard, or a refusal."""
        shard = self.shards.get(shard_id)
        if shard is None:
            raise Refused(RefusalReason.NOT_FOUND, f"there is no shard {shard_id}; see `clusterctl shards list`")
        return shard

    def put_shard(self, shard: Shard) -> Shard:
        """Makes or replaces a shard; stamps its generation. Returns it as stored."""
        if shard.eligible:
            # Eligibility ends as soon as any possible primary could acknowledge a write.
            is_writable = any(len(shard.in_sync) >= self.nodes[name].min_in_sync for name in shard.in_sync)
            eligible = () if is_writable else tuple(name for name in shard.eligible if name not in shard.in_sync)
            shard = replace(shard, eligible=eligible)
        before = self.shards.get(shard.id)
        if shard == before:
            return shard
        shard = replace(shard, generation=self.index)
        self.shards = self.shards.set(shard.id, shard)
        self.changes.append(ShardChanged(before, shard))
        return shard

    def next_epoch(self, shard: Shard) -> int:
        """The epoch that a change makes, to be asked before its move is changed.

        Where a primary is to cede, the next one belongs to the move's target, which may have begun it already
        (worker_agent/replication/handoff.py): all but the cutover leave it out.
        """
        move = self.move_on(shard.id)
        is_kept = move is not None and move.phase is MovePhase.HANDOFF and not move.kind.is_split_or_merge
        return shard.epoch + (2 if is_kept else 1)

    def drop_shard(self, shard: Shard) -> None:
        """Ends a shard."""
        self.shards = self.shards.delete(shard.id)
        self.changes.append(ShardChanged(shard, None))

    def move(self, move_id: int) -> Move:
        """The move in progress, or a refusal."""
        move = self.moves.get(move_id)
        if move is None:
            known = move_id in self.ended_moves
            why = "has already ended" if known else "does not exist"
            reason = RefusalReason.PRECONDITION if known else RefusalReason.NOT_FOUND
            raise Refused(reason, f"move {move_id} {why}; see `clusterctl moves list --all`")
        return move

    def move_on(self, shard_id: int) -> Move | None:
        """The move in progress of a shard."""
        move_id = self.move_of_shard.get(shard_id)
        return None if move_id is None else self.moves[move_id]

    def put_move(self, move: Move) -> None:
        """Makes or replaces a move; stamps a new phase; files it under the ended ones when it has ended."""
        before = self.moves.get(move.id)
        if before is None or before.phase is not move.phase:
            move = replace(move, phase_since_ms=self.time_ms)
        if move == before:
            return
        if move.has_ended:
            if before is not None:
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
        """Replaces the settings."""
        if settings != self.settings:
            self.changes.append(SettingsChanged(self.settings, settings))
            self.settings = settings
