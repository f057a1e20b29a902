"""What one worker shall hold, as of one state.

The generation of an assignment is the Raft index of the state that it was built from. Indexes only grow, also from one
leader to the next, and one index has one state; so a worker that ignores lower generations never goes back, and two
assignments of one generation are equal. A leader builds only from states that it has applied, and sends again whenever
something of the worker's changes.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1 import session_pb2
from coordinator.control.feature import control_parts
from coordinator.machine.codec import shard_to_proto
from coordinator.machine.state import Change, MoveChanged, NodeChanged, RowChanged, SettingsChanged, ShardChanged, State
from coordinator.model import Move, MoveKind, MovePhase, Shard


class AssignmentIndex:
    """Which shards concern which worker, kept up with each change.

    A scan of 65,536 shards takes tens of milliseconds; a change concerns two or three workers and a look-up takes none.
    Invariant: `_shards[n]` is the set of shards with n among their replicas, as of the last state taken in.

    A line of an assignment is made once for each worker, shard and move: of 256 shards one has changed, mostly. It is
    kept as bytes, since to put a message into another one costs as much as to write and read it.
    """

    def __init__(self, state: State) -> None:
        self._shards: dict[str, set[int]] = {}
        self.sections = [part.assignment(state) for part in control_parts() if part.assignment]
        self._lines: dict[str, dict[int, tuple[Shard, Move | None, bytes]]] = {}
        """By worker and shard, with what it was made of."""
        for shard in state.shards.values():
            for node_id in shard.replicas:
                self._shards.setdefault(node_id, set()).add(shard.id)

    def shards_of(self, node_id: str) -> frozenset[int]:
        """Ids of the shards that the worker holds or receives."""
        return frozenset(self._shards.get(node_id, ()))

    def holds_nothing(self, node_id: str) -> bool:
        """True when the worker has no copy of any shard, nor receives one."""
        return not self._shards.get(node_id)

    def line(self, state: State, shard: Shard, node_id: str) -> bytes:
        """What the assignment says of one shard of the worker: an `Assignment` with nothing else in it."""
        move = state.moves.get(state.move_of_shard.get(shard.id, 0))
        lines = self._lines.setdefault(node_id, {})
        known = lines.get(shard.id)
        # Shards and moves are never changed, only replaced: the same object says the same.
        if known is None or known[0] is not shard or known[1] is not move:
            line = session_pb2.Assignment(shards=[_shard_assignment(shard, move, node_id)])
            known = lines[shard.id] = (shard, move, line.SerializeToString(deterministic=True))
        return known[2]

    def take(self, state: State, changes: Iterable[Change]) -> set[str]:
        """Takes the changes of log entries in; returns the workers whose assignment is another one now."""
        concerned: set[str] = set()
        for change in changes:
            if isinstance(change, ShardChanged):
                concerned |= self._take_shard(change.before, change.after)
            elif isinstance(change, RowChanged):
                for section in self.sections:
                    concerned.update(section.update(change))
            elif isinstance(change, MoveChanged):
                # A role is handed over without a change of the replica set: only the move tells the primary to cede.
                for shard_id in change.after.shard_ids:
                    shard = state.shards.get(shard_id)
                    concerned.update(shard.replicas if shard is not None else ())
            elif isinstance(change, NodeChanged):
                concerned |= self._take_node(state, change)
            elif isinstance(change, SettingsChanged):
                if change.before.copy_bytes_per_s != change.after.copy_bytes_per_s:
                    concerned.update(state.nodes)
        return concerned

    def _take_node(self, state: State, change: NodeChanged) -> set[str]:
        """Who shares a shard with a worker that has another address now."""
        before, after = change.before, change.after
        if before is None or after is None or before.grpc_address == after.grpc_address:
            return set()
        shards = (state.shards.get(shard_id) for shard_id in self._shards.get(after.id, ()))
        return {name for shard in shards if shard is not None for name in shard.replicas}

    def _take_shard(self, before: Shard | None, after: Shard | None) -> set[str]:
        nodes_before = set(before.replicas) if before is not None else set()
        nodes_after = set(after.replicas) if after is not None else set()
        shard_id = before.id if before is not None else after.id if after is not None else 0
        for node_id in nodes_before - nodes_after:
            self._shards[node_id].discard(shard_id)
            self._lines.get(node_id, {}).pop(shard_id, None)
        for node_id in nodes_after - nodes_before:
            self._shards.setdefault(node_id, set()).add(shard_id)
        if before is not None and after is not None and _is_same_to_workers(before, after):
            return set()
        return nodes_before | nodes_after


def is_awaited(changes: Iterable[Change]) -> bool:
    """True when somebody may wait until the workers hear of these changes.

    Nobody does while a shard goes from worker to worker: the old primary serves until the next one does, who learns
    from it that it is primary (worker_agent/replication/handoff.py). All else counts, such as a worker that is lost, or
    a role that
    went over without that word.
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
        elif isinstance(change, NodeChanged | SettingsChanged | RowChanged):
            return True
    for move in moves.values():
        is_transferred = move.kind is MoveKind.TRANSFER and move.phase is MovePhase.DONE
        if move.kind.is_split_or_merge or is_transferred or move.phase in (MovePhase.REMOVING, MovePhase.ABORTED):
            return True
    return not shards <= {move.shard_id for move in moves.values()}


def _is_same_to_workers(before: Shard, after: Shard) -> bool:
    """True when only the masters' own notes on the shard differ."""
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
    """Everything that the worker shall hold as of `state`, sorted by shard.

    `index` saves a scan of all shards; it must have taken in every change up to `state`.
    """
    index = index if index is not None else AssignmentIndex(state)
    shards = [state.shards[shard_id] for shard_id in sorted(index.shards_of(node_id))]
    others = {name for shard in shards for name in shard.replicas} - {node_id}
    assignment = session_pb2.Assignment(
        generation=state.index,
        peers=[session_pb2.Peer(node_id=name, grpc_address=state.nodes[name].grpc_address) for name in sorted(others)],
        copy_bytes_per_s=state.settings.copy_bytes_per_s,
    )
    for section in index.sections:
        section.fill(assignment, node_id)
    # Messages that are written one behind the other read as one, with all that each of them repeats.
    assignment.MergeFromString(b"".join([index.line(state, shard, node_id) for shard in shards]))
    return assignment


def _shard_assignment(shard: Shard, move: Move | None, node_id: str) -> session_pb2.ShardAssignment:
    if node_id == shard.primary:
        role = session_pb2.REPLICA_ROLE_PRIMARY
    elif node_id in shard.in_sync:
        role = session_pb2.REPLICA_ROLE_IN_SYNC
    else:
        role = session_pb2.REPLICA_ROLE_JOINING
    # Every replica is told: the epoch that is kept for the target is on their disks before anybody waits for it.
    cedes = move is not None and move.phase is MovePhase.HANDOFF and move.source == shard.primary
    seals = move is not None and move.kind.is_split_or_merge and node_id == shard.primary
    return session_pb2.ShardAssignment(
        shard=shard_to_proto(shard),
        role=role,
        handoff_to=move.target if cedes and move is not None else "",
        move_id=move.id if move is not None else 0,
        seal=seals,
        parents=shard.parents,
        initialized=shard.is_initialized and shard.recovery is None,
    )
