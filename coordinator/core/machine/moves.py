"""Commands that advance moves and make planned changes to replica sets.

Failures are handled in failover.py, splits and merges in split_merge.py.

Every change to a replica set increases the shard's epoch (`Draft.next_epoch`), and every command checks the epoch that
it was based on. This is the compare-and-set on the configuration number in PacificA, section 4.2.

Ordering rule: the set of replicas whose acks the primary requires grows before the command and shrinks after it. So
promotion follows the report that the target has caught up, cutover follows the report of the handoff, and removal comes
last.

A machine holds one replica of a shard. It has two only during a move between its own workers, and they count as one.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Move, MoveKind, MovePhase, Node, NodeState, Shard
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.node import count_copies, machines_of
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.restoring import base_sequence_at


def with_name(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    """Return the sorted names with `name` added."""
    return tuple(sorted({*names, name}))


def without_name(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    """Return the names with `name` removed."""
    return tuple(other for other in names if other != name)


def require_epoch(shard: Shard, expected: int) -> None:
    """Raise a STALE refusal unless the shard is at the expected epoch."""
    if shard.epoch != expected:
        raise Refused(
            RefusalReason.STALE, f"shard {shard.id} is at epoch {shard.epoch}, but the command expected {expected}"
        )


def precondition(message: str) -> Refused:
    """Build a PRECONDITION refusal."""
    return Refused(RefusalReason.PRECONDITION, message)


def start_move(draft: Draft, command: command_pb2.StartMove) -> None:
    """Start a move. A target that needs a copy joins the shard immediately."""
    shard = draft.shard(command.shard_id)
    require_epoch(shard, command.expected_epoch)
    running = draft.move_on(shard.id)
    if running is not None:
        raise precondition(f"shard {shard.id} is already moving (move {running.id})")
    if not command.kind:
        raise Refused(RefusalReason.INVALID, f"the move of shard {shard.id} has no kind")
    kind = MoveKind(command.kind)
    if kind.is_split_or_merge:
        raise Refused(
            RefusalReason.INVALID, f"StartMove cannot start a {kind.name.lower()}; use SplitShard or MergeShards"
        )
    _check_move(draft, shard, kind, command.source, command.target)
    if kind is MoveKind.TRANSFER:
        phase = MovePhase.HANDOFF
    elif kind is MoveKind.SURPLUS:
        phase = MovePhase.REMOVING
    else:
        phase = MovePhase.COPYING
        draft.put_shard(
            replace(
                shard,
                epoch=draft.next_epoch(shard),
                joining=with_name(shard.joining, command.target),
                absent=without_name(shard.absent, command.target),
            )
        )
    move = Move(
        id=draft.next_move_id,
        shard_id=shard.id,
        source=command.source,
        target=command.target,
        kind=kind,
        phase=phase,
        reason=command.reason,
        cause=draft.cause,
        started_ms=draft.time_ms,
        prepares_merge=command.prepares_merge and draft.cluster_version >= 2,  # Logs of version 1 replay without it.
    )
    draft.next_move_id += 1
    draft.created_ids.append(move.id)
    draft.put_move(move)
    draft.record("move", move.id, f"shard {shard.id}: {_describe(move)} ({kind.name.lower()}): {move.reason}")


def start_moves(draft: Draft, command: command_pb2.StartMoves) -> None:
    """Start several moves atomically."""
    for move in command.moves:
        start_move(draft, move)


def _describe(move: Move) -> str:
    if not move.source:
        return f"adding replica on {move.target}"
    if not move.target:
        return f"removing replica on {move.source}"
    role = "primary" if move.kind is MoveKind.TRANSFER else "replica"
    return f"moving {role} from {move.source} to {move.target}"


def _check_move(draft: Draft, shard: Shard, kind: MoveKind, source: str, target: str) -> None:
    """Raise Refused unless the move is valid for its kind, the shard and the workers."""
    if not shard.in_sync:
        raise precondition(f"shard {shard.id} has never been assigned, so there is nothing to move")
    if not shard.is_initialized or shard.recovery is not None:
        raise precondition(f"shard {shard.id} is still initializing on {', '.join(shard.in_sync)}; try again later")
    # Allow a former replica to rejoin. Otherwise a restart would cost a replica for the rest of the quarantine.
    if shard.quarantine and not (kind is MoveKind.REPAIR and target in shard.absent):
        raise precondition(
            f"shard {shard.id} is in quarantine: {shard.quarantine}; run `clusterctl shards release {shard.id}` first"
        )
    if bool(source) == (kind is MoveKind.REPAIR):
        wanted = "no source" if kind is MoveKind.REPAIR else "a source"
        raise Refused(RefusalReason.INVALID, f"a {kind.name.lower()} move must have {wanted}, got {source!r}")
    if bool(target) == (kind is MoveKind.SURPLUS):
        wanted = "no target" if kind is MoveKind.SURPLUS else "a target"
        raise Refused(RefusalReason.INVALID, f"a {kind.name.lower()} move must have {wanted}, got {target!r}")
    if source and source not in shard.in_sync:
        raise precondition(f"worker {source} does not hold shard {shard.id}")
    if kind is MoveKind.SURPLUS:
        if source == shard.primary:
            raise precondition(f"worker {source} is primary of shard {shard.id}; transfer the role first")
        return
    node = draft.node(target)
    if kind is MoveKind.TRANSFER:
        if source != shard.primary or target == source or target not in shard.in_sync:
            raise precondition(
                f"cannot transfer the primary of shard {shard.id} from {source} to {target}: the primary is "
                f"{shard.primary} and the in-sync replicas are {', '.join(shard.in_sync)}"
            )
        if not node.is_serving:
            raise precondition(f"worker {target} is {node.state.name.lower()} and cannot become primary")
        return
    if target in shard.replicas:
        raise precondition(f"worker {target} already holds shard {shard.id}")
    if node.machine in machines_of(draft.nodes, without_name(shard.replicas, source)):
        raise precondition(f"another worker on the machine of {target} already holds shard {shard.id}")
    if not node.may_receive:
        raise precondition(f"worker {target} is {_describe_node(node)} and cannot receive a shard")


def _describe_node(node: Node) -> str:
    return "stateless" if node.is_stateless else node.state.name.lower() + (", suspect" if node.is_suspect else "")


def promote_replica(draft: Draft, command: command_pb2.PromoteReplica) -> None:
    """Add a target that has caught up to the in-sync set."""
    move = draft.move(command.move_id)
    shard = draft.shard(move.shard_id)
    require_epoch(shard, command.expected_epoch)
    if move.phase is not MovePhase.COPYING:
        raise precondition(f"move {move.id} is in phase {move.phase.name.lower()}; its target is already in sync")
    in_sync = with_name(shard.in_sync, move.target)
    # Once the shard is fully replicated, clear `absent`: those workers are no longer preferred as targets.
    is_replicated = count_copies(draft.nodes, without_name(in_sync, move.source)) >= draft.settings.replicas
    shard = draft.put_shard(
        replace(
            shard,
            epoch=draft.next_epoch(shard),
            in_sync=in_sync,
            joining=without_name(shard.joining, move.target),
            absent=() if is_replicated else shard.absent,
        )
    )
    draft.record("shard", shard.id, f"{move.target} is in sync (move {move.id}), epoch {shard.epoch}")
    if not move.source:
        end_move(draft, move, MovePhase.DONE, f"added replica on {move.target}")
    elif move.source == shard.primary:
        draft.put_move(replace(move, phase=MovePhase.HANDOFF))
    else:
        draft.put_move(replace(move, phase=MovePhase.REMOVING))


def cut_over(draft: Draft, command: command_pb2.CutOver) -> None:
    """Make the target the primary after the old primary has handed off."""
    move = draft.move(command.move_id)
    shard = draft.shard(move.shard_id)
    require_epoch(shard, command.expected_epoch)
    if move.phase is not MovePhase.HANDOFF or move.kind.is_split_or_merge:
        what = f"a {move.kind.name.lower()}" if move.kind.is_split_or_merge else move.phase.name.lower()
        raise precondition(f"move {move.id} is {what}, not in a primary handoff")
    # Use the reserved epoch, in which the target may have been serving since the handoff.
    shard = draft.put_shard(replace(shard, epoch=shard.epoch + 1, primary=move.target))
    draft.record("shard", shard.id, f"{move.target} is primary, was {move.source} (move {move.id})")
    if move.kind is MoveKind.TRANSFER:
        end_move(draft, move, MovePhase.DONE, f"{move.target} is primary")
        return
    move = replace(move, phase=MovePhase.REMOVING)
    draft.put_move(move)
    if command.removes_source and draft.node(move.target).is_serving:
        _release_source(draft, move, shard)


def remove_replica(draft: Draft, command: command_pb2.RemoveReplica) -> None:
    """Remove the source replica and end the move."""
    move = draft.move(command.move_id)
    shard = draft.shard(move.shard_id)
    require_epoch(shard, command.expected_epoch)
    if move.phase is not MovePhase.REMOVING:
        raise precondition(f"move {move.id} is in phase {move.phase.name.lower()}, not removing")
    assert move.source != shard.primary, "the source of a removing move is never the primary"
    if not draft.node(shard.primary).is_serving:
        raise precondition(f"worker {move.source} is needed by shard {shard.id} until {shard.primary} serves")
    _release_source(draft, move, shard)


def _release_source(draft: Draft, move: Move, shard: Shard) -> None:
    """Complete a move, removing its source unless the shard still needs it."""
    is_admitted = draft.node(move.source).state in (NodeState.ACTIVE, NodeState.DRAINING)
    can_stay = move.kind is not MoveKind.SURPLUS and is_admitted
    if can_stay and not _is_spare(draft, shard, move.source):
        # Another replica was lost during the move. Keeping the source avoids a new copy.
        end_move(draft, move, MovePhase.DONE, f"{move.source} keeps its copy to maintain the replica count")
        return
    draft.put_shard(replace(shard, epoch=draft.next_epoch(shard), in_sync=without_name(shard.in_sync, move.source)))
    end_move(draft, move, MovePhase.DONE, f"removed replica on {move.source}")


def _is_spare(draft: Draft, shard: Shard, node_id: str) -> bool:
    """Return whether a shard can do without its replica on `node_id`.

    It can if it has more in-sync copies than configured, or another in-sync replica on the same machine.
    """
    if count_copies(draft.nodes, shard.in_sync) > draft.settings.replicas:
        return True
    return machines_of(draft.nodes, [node_id]) <= machines_of(draft.nodes, without_name(shard.in_sync, node_id))


def abort_move(draft: Draft, command: command_pb2.AbortMove) -> None:
    """Roll back a move. Refused after the cutover."""
    move = draft.move(command.move_id)
    if move.phase is MovePhase.REMOVING:
        raise precondition(f"move {move.id} has only the copy on {move.source} left to remove; it cannot be aborted")
    roll_back(draft, move, command.reason or "aborted")


def roll_back(draft: Draft, move: Move, why: str) -> None:
    """Abort a move and remove its target, unless the target is in sync and needed for the replica count.

    The epoch always increases, so that a primary that has stopped for a handoff resumes serving.
    """
    if move.kind.is_split_or_merge:
        for shard_id in move.shard_ids:
            sealed = draft.shard(shard_id)
            draft.put_shard(replace(sealed, epoch=draft.next_epoch(sealed)))
        end_move(draft, move, MovePhase.ABORTED, why)
        return
    shard = draft.shard(move.shard_id)
    in_sync, wanted = shard.in_sync, draft.settings.replicas
    if move.kind is not MoveKind.TRANSFER and move.target != shard.primary and _is_spare(draft, shard, move.target):
        in_sync = without_name(in_sync, move.target)
    draft.put_shard(
        replace(
            shard,
            epoch=draft.next_epoch(shard),
            in_sync=in_sync,
            joining=without_name(shard.joining, move.target),
            absent=() if count_copies(draft.nodes, in_sync) >= wanted else shard.absent,
        )
    )
    end_move(draft, move, MovePhase.ABORTED, why)


def end_move(draft: Draft, move: Move, phase: MovePhase, outcome: str) -> None:
    """Put a move into a terminal phase and log the outcome."""
    draft.put_move(replace(move, phase=phase, outcome=outcome))
    shard = draft.shard(move.shard_id)
    # Start the move cooldown, which protects a deliberate placement. A repair only restores redundancy, so it has none.
    if phase is MovePhase.DONE and move.kind is not MoveKind.REPAIR:
        draft.put_shard(replace(shard, moved_ms=draft.time_ms))
    draft.record("move", move.id, f"{phase.name.lower()}: {outcome}")


def assign_shards(draft: Draft, command: command_pb2.AssignShards) -> None:
    """Assign the initial replicas of shards atomically."""
    for assignment in command.assignments:
        shard = draft.shard(assignment.shard_id)
        replicas = list(assignment.replicas)
        if shard.epoch != 0:
            raise Refused(RefusalReason.STALE, f"shard {shard.id} has been assigned before; move its replicas instead")
        if not replicas or len(set(replicas)) != len(replicas):
            raise Refused(RefusalReason.INVALID, f"shard {shard.id} needs distinct workers, not {replicas}")
        if count_copies(draft.nodes, replicas) != len(replicas):
            raise precondition(f"shard {shard.id} needs workers on distinct machines, not {replicas}")
        for name in replicas:
            node = draft.node(name)
            if not node.may_receive:
                raise precondition(f"worker {name} is {_describe_node(node)} and cannot receive shard {shard.id}")
        if shard.restoring_from:
            shard = replace(shard, base_sequence=base_sequence_at(draft.time_ms))
        draft.put_shard(replace(shard, epoch=1, primary=replicas[0], in_sync=tuple(sorted(replicas))))
    draft.record("shard", "all", f"assigned initial replicas to {len(command.assignments)} shards")


def initialize_shards(draft: Draft, command: command_pb2.InitializeShards) -> None:
    """Mark shards as initialized and clear their parents, after every replica has created its store."""
    initialized = 0
    for report in command.shards:
        shard = draft.shards.get(report.shard_id)
        if shard is None or shard.epoch != report.epoch or not shard.in_sync:
            continue
        initialized += not shard.is_initialized
        # A recovered store may have seen the recovery's epoch before it was reopened, and would not serve in it.
        epoch = shard.epoch + (shard.recovery is not None)
        draft.put_shard(replace(shard, epoch=epoch, is_initialized=True, parents=(), recovery=None))
    if initialized:
        draft.record("shard", "all", f"initialized {initialized} {'shard' if initialized == 1 else 'shards'}")
