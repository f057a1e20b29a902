"""Failover: update shards and their moves when a worker or replica fails.

Invariants
1. An assigned shard always has a replica. If no other replica can take over, the shard stays with the failed worker and
   becomes available when it returns.
2. A process never serves in its predecessor's epoch. If a primary restarts or expires and nothing takes over, the epoch
   still increases. (sequence, epoch) thus identifies one record, even if an unsynced disk lost records. An epoch
   reserved for a handoff is skipped once any process that may have used it is gone.
3. A quarantined shard gets no new primary. Quarantine (quarantine.py) is evaluated in the same command as the loss, so
   the loss that triggers it does not cause one more promotion.

The command's `LossRules` carry the leader's preferred successors, the workers that must not take over, and the
quarantine thresholds. A preference that is no longer valid is ignored.

When all workers stop at once, the others still look healthy in the state when the first is marked as failed. Failing
over to them would shrink every in-sync set to one replica, leaving user state dependent on a single disk. The leader
therefore excludes workers without a recent heartbeat. All replicas stay in sync until one returns and reports its copy.
The leader then drops the failed primary (control/shards/replicas.py).

The outcome of a move from A to B when one of them is lost and another replica is serving:

    lost   COPYING                  HANDOFF                 REMOVING
    B      ABORTED, A continues     ABORTED, A continues    ABORTED, A keeps its copy
    A      continues as a REPAIR    DONE, B is primary      DONE, nothing is left to remove

After the cutover, A stays in sync until it is removed. It is kept only if B is lost, since the shard would otherwise be
under-replicated. Even then, A becomes primary only if no other replica is serving. The move does not wait for B, which
may never return: the planner works from the current placement and starts a new move if needed. Losing both is handled
as two consecutive losses.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Move, MoveKind, MovePhase, Shard
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.moves import end_move, precondition, require_epoch, roll_back, with_name, without_name
from coordinator.core.machine.quarantine import count_loss
from coordinator.core.machine.shard_index import shards_naming


@dataclass(frozen=True, slots=True)
class Loss:
    """The failure of one worker or replica."""

    node_id: str
    why: str
    """A short description that completes "w1 is ...", such as "suspect"."""
    rules: command_pb2.LossRules = field(default_factory=command_pb2.LossRules)
    is_process_gone: bool = False
    """True if this process will never serve again, even where no replica takes over."""
    is_counted: bool = False
    """Whether the failure was already counted toward shard quarantine, when the worker became suspect."""
    is_data_lost: bool = False


def lose_replicas(draft: Draft, loss: Loss) -> None:
    """Remove a failed worker from every shard that has another serving in-sync replica.

    Shards whose only good copy is on the worker stay assigned to it.
    """
    if not loss.is_counted:
        count_loss(draft, loss.node_id, loss.rules)
    for shard in shards_naming(draft, loss.node_id):
        if loss.node_id in shard.joining:
            _lose_joining(draft, shard, loss)
        elif loss.node_id in shard.in_sync:
            # Reload the shard: rolling back a merge in an earlier iteration changes both of its shards.
            _lose_in_sync(draft, draft.shard(shard.id), loss)


def skip_reserved_epochs(draft: Draft, node_id: str) -> None:
    """Advance each shard that is being handed off to a restarted worker past the epoch reserved for that worker.

    The worker's previous process may have served in that epoch without reporting it.
    """
    for _, move in sorted(draft.moves.items()):
        shard = draft.shard(move.shard_id)
        if move.target == node_id and draft.next_epoch(shard) > shard.epoch + 1:
            draft.put_shard(replace(shard, epoch=draft.next_epoch(shard)))


def drop_replica(draft: Draft, command: command_pb2.DropReplica) -> None:
    """Move a lagging or lost replica from `in_sync` to `absent`."""
    shard = draft.shard(command.shard_id)
    require_epoch(shard, command.expected_epoch)
    node_id = command.node_id
    if node_id not in shard.in_sync:
        raise precondition(f"worker {node_id} is not in sync with shard {shard.id}")
    if not _serving_peers(draft, shard, node_id):
        raise precondition(f"worker {node_id} has the last copy of shard {shard.id} that can serve")
    if shard.quarantine and node_id == shard.primary:
        raise precondition(
            f"cannot change the primary of shard {shard.id} while it is in quarantine: {shard.quarantine}"
        )
    rules = command_pb2.LossRules(successors={shard.id: command.successor} if command.successor else {})
    _lose_in_sync(draft, shard, Loss(node_id, command.reason or "dropped", rules, is_data_lost=command.is_lost))


def release_shard(draft: Draft, command: command_pb2.ReleaseShard) -> None:
    """Release a shard from quarantine, and fail over if its primary is not serving."""
    shard = draft.shard(command.shard_id)
    if not shard.quarantine:
        raise precondition(f"shard {shard.id} is not in quarantine")
    shard = draft.put_shard(replace(shard, quarantine="", lost_primaries=()))
    draft.record("shard", shard.id, "released from quarantine")
    if not draft.node(shard.primary).is_serving:
        _lose_in_sync(draft, shard, Loss(shard.primary, "not serving"))


def _serving_peers(draft: Draft, shard: Shard, node_id: str) -> list[str]:
    return [name for name in shard.in_sync if name != node_id and draft.node(name).is_serving]


def _lose_joining(draft: Draft, shard: Shard, loss: Loss) -> None:
    move = draft.move_on(shard.id)
    assert move is not None, "a joining replica is the target of its shard's move"
    roll_back(draft, move, f"its target {loss.node_id} is {loss.why}")


def _lose_in_sync(draft: Draft, shard: Shard, loss: Loss) -> None:
    node_id = loss.node_id
    others = [name for name in _serving_peers(draft, shard, node_id) if name not in loss.rules.excluded]
    move = draft.move_on(shard.id)
    if not others or (shard.quarantine and shard.primary == node_id):
        _keep_replica(draft, shard, move, loss)
        return
    primary = _choose_successor(shard, others, move, loss) if shard.primary == node_id else shard.primary
    is_leaving = move is not None and move.source == node_id and move.phase in (MovePhase.HANDOFF, MovePhase.REMOVING)
    is_leaving = is_leaving and move is not None and move.kind is not MoveKind.TRANSFER
    shard = draft.put_shard(
        replace(
            shard,
            epoch=draft.next_epoch(shard),
            primary=primary,
            in_sync=without_name(shard.in_sync, node_id),
            absent=shard.absent if is_leaving else with_name(shard.absent, node_id),
            eligible=shard.eligible if loss.is_data_lost else with_name(shard.eligible, node_id),
        )
    )
    draft.record("shard", shard.id, f"lost {node_id} ({loss.why}); primary is {primary}, epoch {shard.epoch}")
    if move is not None:
        _adjust_move(draft, move, loss, shard)


def _choose_successor(shard: Shard, others: list[str], move: Move | None, loss: Loss) -> str:
    """Choose the new primary: the move's target, else the leader's preference, else the first by name."""
    leaving = move.source if move is not None else ""
    staying = [name for name in others if name != leaving] or others
    if move is not None and move.target in others:
        return move.target
    preferred = loss.rules.successors.get(shard.id, "")
    return preferred if preferred in staying else staying[0]


def _keep_replica(draft: Draft, shard: Shard, move: Move | None, loss: Loss) -> None:
    """Leave a failed replica in the in-sync set, because no other can take over or the shard is quarantined.

    A move that cannot continue is rolled back. If the process is gone, an epoch that it may have served in is ended.
    """
    node_id = loss.node_id
    if shard.quarantine and move is not None:
        why = f"shard {shard.id} is in quarantine"
        if move.phase is MovePhase.REMOVING:
            end_move(draft, move, MovePhase.ABORTED, why)
        else:
            roll_back(draft, move, why)
    elif move is not None and (move.phase is MovePhase.COPYING or move.kind.is_split_or_merge):
        roll_back(draft, move, f"the only good copy is on {node_id}, which is {loss.why}")
    if loss.is_process_gone:
        shard = draft.shard(shard.id)
        epoch = draft.next_epoch(shard)
        if shard.primary == node_id or epoch > shard.epoch + 1:
            draft.put_shard(replace(shard, epoch=epoch))


def _adjust_move(draft: Draft, move: Move, loss: Loss, shard: Shard) -> None:
    """Update a move after a replica was lost. See the table in the module docstring."""
    node_id, why = loss.node_id, loss.why
    if move.kind.is_split_or_merge:
        roll_back(draft, move, f"its replica {node_id} is {why}")
    elif move.target == node_id:
        role = "is primary" if move.source == shard.primary else f"{shard.primary} is primary"
        outcome = f"its target {node_id} is {why}; {move.source} keeps its copy and {role}"
        end_move(draft, move, MovePhase.ABORTED, outcome)
    elif move.source == node_id:
        if move.phase is MovePhase.COPYING:
            # There is no source left to remove, so the copy continues as a repair.
            draft.put_move(replace(move, source="", kind=MoveKind.REPAIR))
        else:
            end_move(draft, move, MovePhase.DONE, f"its source {node_id} is {why}; {shard.primary} is primary")
    elif move.phase is MovePhase.REMOVING and shard.primary == move.source:
        # The source took over as the last serving replica, so it must hand off again before it is removed.
        if move.target in shard.in_sync:
            draft.put_move(replace(move, phase=MovePhase.HANDOFF))
        else:
            end_move(draft, move, MovePhase.ABORTED, f"its source took over from {node_id}, which is {why}")
