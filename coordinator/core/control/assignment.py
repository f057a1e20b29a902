"""Build a worker's assignment: the message that tells it which shards and jobs it has.

An assignment's generation is the Raft index of its state. Indexes increase across leaders, and each index has exactly
one state. A worker that ignores lower generations therefore never regresses, and assignments with the same generation
are equal. The leader builds only from applied states, and resends whenever a worker's assignment changes.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Move, MoveKind, MovePhase, Shard
from coordinator.common.model.cluster_version import WORKERS_VERSION_MIN
from coordinator.common.model.codec import shard_to_proto
from coordinator.common.model.node import count_copies
from coordinator.core.control.feature import control_parts
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import (
    Change,
    MembersChanged,
    MoveChanged,
    NodeChanged,
    RowChanged,
    SettingsChanged,
    ShardChanged,
    State,
)


class AssignmentIndex:
    """Tracks which workers' assignments a change affects, and caches their contents.

    Per-shard entries are cached, since usually only one changes. They are kept as bytes, because embedding a protobuf
    message costs as much as serializing and parsing it.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self.sections = [part.assignment(state) for part in control_parts() if part.assignment]
        self._entries: dict[str, dict[int, tuple[Shard, Move | None, bytes]]] = {}
        """The cache of `entry`, by worker id and shard id: (shard, its move, the bytes serialized from them)."""

    def shards_of(self, node_id: str) -> frozenset[int]:
        """Return the ids of the worker's in-sync and joining shards."""
        return frozenset(shard.id for shard in shards_naming(self._state, node_id) if node_id in shard.replicas)

    def holds_nothing(self, node_id: str) -> bool:
        """Return whether the worker has no in-sync or joining replicas."""
        return not self.shards_of(node_id)

    def entry(self, state: State, shard: Shard, node_id: str) -> bytes:
        """Return a serialized `Assignment` that contains only this shard."""
        move = state.moves.get(state.move_of_shard.get(shard.id, 0))
        entries = self._entries.setdefault(node_id, {})
        cached = entries.get(shard.id)
        # Shards and moves are immutable, so an identity check is enough.
        if cached is None or cached[0] is not shard or cached[1] is not move:
            entry = session_pb2.Assignment(shards=[_shard_assignment(shard, move, node_id)])
            entry.shards[0].duplicate_replicas = len(shard.in_sync) - count_copies(state.nodes, shard.in_sync)
            cached = entries[shard.id] = (shard, move, entry.SerializeToString(deterministic=True))
        return cached[2]

    def take(self, state: State, changes: Iterable[Change]) -> set[str]:
        """Apply changes to the index, and return the workers whose assignment changed."""
        affected: set[str] = set()
        if state.cluster_version != self._state.cluster_version:
            affected.update(state.nodes)
        self._state = state
        for change in changes:
            if isinstance(change, ShardChanged):
                affected |= self._on_shard_changed(change.before, change.after)
            elif isinstance(change, RowChanged):
                for section in self.sections:
                    affected.update(section.update(change))
            elif isinstance(change, MoveChanged):
                # A handoff starts without a change to the shard; only the move signals it.
                for shard_id in change.after.shard_ids:
                    shard = state.shards.get(shard_id)
                    affected.update(shard.replicas if shard is not None else ())
            elif isinstance(change, NodeChanged):
                affected |= self._on_node_changed(state, change)
            elif isinstance(change, SettingsChanged):
                before, after = change.before, change.after
                if (before.copy_bytes_per_s, before.min_in_sync) != (after.copy_bytes_per_s, after.min_in_sync):
                    affected.update(state.nodes)
            elif isinstance(change, MembersChanged):
                affected.update(state.nodes)
        return affected

    def _on_node_changed(self, state: State, change: NodeChanged) -> set[str]:
        """Return the workers that share a shard with a worker whose address changed."""
        before, after = change.before, change.after
        if before is None or after is None or before.grpc_address == after.grpc_address:
            return set()
        return {name for shard_id in self.shards_of(after.id) for name in state.shards[shard_id].replicas}

    def _on_shard_changed(self, before: Shard | None, after: Shard | None) -> set[str]:
        nodes_before = set(before.replicas) if before is not None else set()
        nodes_after = set(after.replicas) if after is not None else set()
        shard_id = before.id if before is not None else after.id if after is not None else 0
        for node_id in nodes_before - nodes_after:
            self._entries.get(node_id, {}).pop(shard_id, None)
        if before is not None and after is not None and _is_same_to_workers(before, after):
            return set()
        return nodes_before | nodes_after


def is_urgent(changes: Iterable[Change]) -> bool:
    """Return whether delaying these changes to workers could block requests.

    Routine move steps are not urgent: the old primary serves until it hands off directly to its successor
    (worker_agent/cluster/replication/handoff.py). Everything else is, such as a lost worker or a primary change
    without a direct handoff.
    """
    moves: dict[int, Move] = {}
    shards: set[int] = set()
    for change in changes:
        if isinstance(change, MoveChanged):
            moves[change.after.id] = change.after
        elif isinstance(change, ShardChanged):
            if change.before is None or change.after is None:
                return True
            shards.add(change.after.id)
        elif isinstance(change, NodeChanged | SettingsChanged | MembersChanged | RowChanged):
            return True
    for move in moves.values():
        is_transferred = move.kind is MoveKind.TRANSFER and move.phase is MovePhase.DONE
        if move.kind.is_split_or_merge or is_transferred or move.phase in (MovePhase.REMOVING, MovePhase.ABORTED):
            return True
    return not shards <= {move.shard_id for move in moves.values()}


def _is_same_to_workers(before: Shard, after: Shard) -> bool:
    """Return whether the shards differ only in fields that workers ignore."""
    return _seen_by_workers(before) == _seen_by_workers(after)


def _seen_by_workers(shard: Shard) -> tuple[object, ...]:
    return (
        shard.lo,
        shard.hi,
        shard.epoch,
        shard.primary,
        shard.in_sync,
        shard.joining,
        shard.is_initialized,
        shard.parents,
        shard.forks,
    )


def build_assignment(state: State, node_id: str, index: AssignmentIndex | None = None) -> session_pb2.Assignment:
    """Build a worker's complete assignment, sorted by shard id.

    `index` avoids encoding unchanged shards again. It must be up to date with `state`.
    """
    index = index if index is not None else AssignmentIndex(state)
    shards = [state.shards[shard_id] for shard_id in sorted(index.shards_of(node_id))]
    others = {name for shard in shards for name in shard.replicas} - {node_id}
    assignment = session_pb2.Assignment(
        generation=state.index,
        peers=[session_pb2.Peer(node_id=name, grpc_address=state.nodes[name].grpc_address) for name in sorted(others)],
        copy_bytes_per_s=state.settings.copy_bytes_per_s,
        masters=[member.grpc_address for member in state.members],
        min_in_sync=state.settings.min_in_sync,
    )
    if state.cluster_version >= WORKERS_VERSION_MIN:
        assignment.cluster_version = state.cluster_version
    for section in index.sections:
        section.fill(assignment, node_id)
    # Concatenated protobuf messages parse as one message with their repeated fields appended.
    assignment.MergeFromString(b"".join([index.entry(state, shard, node_id) for shard in shards]))
    return assignment


def _shard_assignment(shard: Shard, move: Move | None, node_id: str) -> session_pb2.ShardAssignment:
    if node_id == shard.primary:
        role = session_pb2.REPLICA_ROLE_PRIMARY
    elif node_id in shard.in_sync:
        role = session_pb2.REPLICA_ROLE_IN_SYNC
    else:
        role = session_pb2.REPLICA_ROLE_JOINING
    # Tell every replica, so that each has persisted the reserved epoch before the handoff needs it.
    is_handoff = move is not None and move.phase is MovePhase.HANDOFF and move.source == shard.primary
    seals = move is not None and move.kind.is_split_or_merge and node_id == shard.primary
    return session_pb2.ShardAssignment(
        shard=shard_to_proto(shard),
        role=role,
        handoff_to=move.target if is_handoff and move is not None else "",
        move_id=move.id if move is not None else 0,
        seal=seals,
        parents=shard.parents,
        initialized=shard.is_initialized and shard.recovery is None,
    )
