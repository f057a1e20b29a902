"""What faults do to shards and their moves: roles of lost workers go to others, replicas that fail are taken out.

Invariants
1. A shard that was ever assigned keeps a replica: one that nobody else can stand in for stays with its worker, and its
   data comes back with it.
2. A process never serves in an epoch of its predecessor: when the worker of a shard that nobody takes over restarts or
   is given up, the epoch grows. Two records of one sequence and epoch are then one record, also when the first one was
   lost with an unsynced disk. An epoch that is kept for a hand-over ends with any process that may have begun it.
3. A shard in quarantine gets no further primary. What puts it there (quarantine.py) is decided with the loss itself, so
   that the one that is too many is not followed by one more promotion.

The leader says in the command what it wishes and what the configuration allows (`LossRules`): who of the in-sync
replicas should follow as primary, who must not, and what quarantine takes. Wishes that do not fit are passed over.

When all workers stop at once, the first that is taken out leaves the others in the state as if they served. Were they
to take over, each shard would end with one replica in sync, and users' state would hang on its disk alone. So nobody
takes over whom the leader has not heard lately: all stay in sync until one is back and says that it has its copy. Then
the leader takes out the primary that does not serve (control/replicas.py).

What becomes of a shard's move from A to B when one of them is lost and another replica serves:

    lost   COPYING                         HANDOFF                         REMOVING
    B      ABORTED, A goes on              ABORTED, A goes on             ABORTED, A keeps its copy
    A      goes on as a REPAIR             DONE, B is primary             DONE, nothing is left to remove

So after the cutover (REMOVING) only the loss of B keeps A, which is in sync until it is removed: without both the shard
would have a copy too few. The role goes forward all the same, to another replica, and to A only where no other serves.
The move does not wait for B, which may never return: the planner looks at where copies are and not at old moves, so it
moves the shard anew if it still should, to whoever can take it by then. Both lost are two losses, one after the other.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from coordinator.api.v1 import command_pb2
from coordinator.machine.draft import Draft
from coordinator.machine.moves import end_move, precondition, require_epoch, roll_back, with_name, without_name
from coordinator.machine.quarantine import count_loss
from coordinator.model import Move, MoveKind, MovePhase, Shard


@dataclass(frozen=True, slots=True)
class Loss:
    """One worker is taken out."""

    node_id: str
    why: str
    """In a word or a few, as in "w1 is suspect"."""
    rules: command_pb2.LossRules = field(default_factory=command_pb2.LossRules)
    is_process_gone: bool = False
    """True when this process will never serve again, also where nobody takes over."""
    is_known: bool = False
    """True when the process was suspected already: its loss is counted once."""
    is_data_lost: bool = False


def lose_replicas(draft: Draft, loss: Loss) -> None:
    """Takes every role away from a worker that may be gone, wherever another in-sync worker serves.

    A shard of which it has the only good copy is left to it: its data comes back with the worker.
    """
    if not loss.is_known:
        count_loss(draft, loss.node_id, loss.rules)
    for shard in sorted(draft.shards.values(), key=lambda shard: shard.id):
        if loss.node_id in shard.joining:
            _lose_joining(draft, shard, loss)
        elif loss.node_id in shard.in_sync:
            # An earlier one of this loop may have changed it: a join holds on to two.
            _lose_in_sync(draft, draft.shard(shard.id), loss)


def end_kept_epochs(draft: Draft, node_id: str) -> None:
    """A worker that was down is another process now; the one before may have taken over, unheard by the masters."""
    for _, move in sorted(draft.moves.items()):
        shard = draft.shard(move.shard_id)
        if move.target == node_id and draft.next_epoch(shard) > shard.epoch + 1:
            draft.put_shard(replace(shard, epoch=draft.next_epoch(shard)))


def drop_replica(draft: Draft, command: command_pb2.DropReplica) -> None:
    """A replica does not follow, or lost its data: it leaves the in-sync set, and its place is kept."""
    shard = draft.shard(command.shard_id)
    require_epoch(shard, command.expected_epoch)
    node_id = command.node_id
    if node_id not in shard.in_sync:
        raise precondition(f"worker {node_id} is not in sync with shard {shard.id}")
    if not _others_that_serve(draft, shard, node_id):
        raise precondition(f"worker {node_id} has the last copy of shard {shard.id} that can serve")
    if shard.quarantine and node_id == shard.primary:
        raise precondition(f"shard {shard.id} is in quarantine and gets no other primary: {shard.quarantine}")
    rules = command_pb2.LossRules(successors={shard.id: command.successor} if command.successor else {})
    _lose_in_sync(draft, shard, Loss(node_id, command.reason or "taken out", rules, is_data_lost=command.is_lost))


def release_shard(draft: Draft, command: command_pb2.ReleaseShard) -> None:
    """Ends a quarantine; a shard whose primary is gone goes to whom it can go."""
    shard = draft.shard(command.shard_id)
    if not shard.quarantine:
        raise precondition(f"shard {shard.id} is not in quarantine")
    shard = draft.put_shard(replace(shard, quarantine="", lost_primaries=()))
    draft.record("shard", shard.id, "is released from quarantine")
    if not draft.node(shard.primary).is_serving:
        _lose_in_sync(draft, shard, Loss(shard.primary, "not serving"))


def _others_that_serve(draft: Draft, shard: Shard, node_id: str) -> list[str]:
    return [name for name in shard.in_sync if name != node_id and draft.node(name).is_serving]


def _lose_joining(draft: Draft, shard: Shard, loss: Loss) -> None:
    move = draft.move_on(shard.id)
    if move is not None and move.target == loss.node_id:
        roll_back(draft, move, f"its target {loss.node_id} is {loss.why}")


def _lose_in_sync(draft: Draft, shard: Shard, loss: Loss) -> None:
    node_id = loss.node_id
    others = [name for name in _others_that_serve(draft, shard, node_id) if name not in loss.rules.excluded]
    move = draft.move_on(shard.id)
    if not others or (shard.quarantine and shard.primary == node_id):
        _leave_alone(draft, shard, move, loss)
        return
    primary = _heir(shard, others, move, loss) if shard.primary == node_id else shard.primary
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


def _heir(shard: Shard, others: list[str], move: Move | None, loss: Loss) -> str:
    """The next primary: who was to become it anyway, else whom the leader wishes, else the first by name."""
    leaving = move.source if move is not None else ""
    staying = [name for name in others if name != leaving] or others
    if move is not None and move.target in others:
        return move.target
    wished = loss.rules.successors.get(shard.id, "")
    return wished if wished in staying else staying[0]


def _leave_alone(draft: Draft, shard: Shard, move: Move | None, loss: Loss) -> None:
    """Nobody takes over. What cannot go on without the worker is rolled back."""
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
    """What becomes of a shard's move when a worker has left its in-sync set by a fault; the table is above."""
    node_id, why = loss.node_id, loss.why
    if move.kind.is_split_or_merge:
        roll_back(draft, move, f"its replica {node_id} is {why}")
    elif move.target == node_id:
        role = "is primary" if move.source == shard.primary else f"{shard.primary} is primary"
        outcome = f"its target {node_id} is {why}; {move.source} keeps its copy and {role}"
        end_move(draft, move, MovePhase.ABORTED, outcome)
    elif move.source == node_id:
        if move.phase is MovePhase.COPYING:
            # Nothing is left to take away: what remains is a repair that has already begun.
            draft.put_move(replace(move, source="", kind=MoveKind.REPAIR))
        else:
            end_move(draft, move, MovePhase.DONE, f"its source {node_id} is {why}; {shard.primary} is primary")
    elif move.phase is MovePhase.REMOVING and shard.primary == move.source:
        # The source had to take over as the last one that serves, so it must cede before it may go.
        if move.target in shard.in_sync:
            draft.put_move(replace(move, phase=MovePhase.HANDOFF))
        else:
            end_move(draft, move, MovePhase.ABORTED, f"its source took over from {node_id}, which is {why}")
