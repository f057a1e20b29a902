"""Split and merge shards in place. Shard ids are never reused.

An uninitialized shard has no data and is changed immediately. An initialized shard goes through a move:

    SplitShard, MergeShards    -> HANDOFF: the primaries stop, and every replica applies the whole log (the seal)
    FinishSplitMerge           -> DONE: the new shards replace the old ones atomically
    AbortMove, or any failure  -> ABORTED: the epochs increase, and the primaries resume

The new shards list the old ones as parents. Sealed stores are identical on all replicas, so each builds the new stores
locally and no rows cross the network. The replica set does not change, and no other move of these shards can run.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Move, MoveKind, MovePhase, Shard
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.shard import FORKS_MAX
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.moves import precondition, require_epoch
from coordinator.core.machine.quarantine import merge_losses


def split_shard(draft: Draft, command: command_pb2.SplitShard) -> None:
    """Start splitting a shard. Both halves get new ids and keep its replicas."""
    shard = draft.shard(command.shard_id)
    if command.expected_epoch:
        require_epoch(shard, command.expected_epoch)
    _require_idle(draft, shard)
    at = command.at or (shard.lo + shard.hi) // 2
    if not shard.lo < at < shard.hi:
        raise Refused(
            RefusalReason.INVALID,
            f"shard {shard.id} cannot be split at {at}; use more than {shard.lo} and less than {shard.hi}",
        )
    if shard.is_initialized:
        move = Move(draft.next_move_id, shard.id, "", "", MoveKind.SPLIT, MovePhase.HANDOFF, at=at)
        _start(draft, move, command.reason)
    else:
        _split(draft, shard, at, ())


def merge_shards(draft: Draft, command: command_pb2.MergeShards) -> None:
    """Start merging two adjacent shards that have the same replicas."""
    lower, upper = draft.shard(command.lower_shard_id), draft.shard(command.upper_shard_id)
    if upper.hi == lower.lo:
        raise precondition(f"shard {upper.id} is the lower one; name it before {lower.id}")
    if lower.hi != upper.lo:
        above = next(
            (f"the shard after {lower.id} is {one.id}" for one in draft.shards.values() if one.lo == lower.hi), ""
        )
        raise precondition(
            f"shards {lower.id} and {upper.id} are not adjacent; {above or f'{lower.id} is the last one'}"
        )
    _require_idle(draft, lower)
    _require_idle(draft, upper)
    if lower.in_sync != upper.in_sync:
        raise precondition(
            f"shard {lower.id} is on {', '.join(lower.in_sync) or 'no worker'}, shard {upper.id} on "
            f"{', '.join(upper.in_sync) or 'no worker'}; only shards on the same workers can be merged"
        )
    if lower.is_initialized != upper.is_initialized:
        uninitialized = upper if lower.is_initialized else lower
        raise precondition(f"shard {uninitialized.id} is still initializing; try again later")
    if lower.is_initialized:
        move = Move(draft.next_move_id, lower.id, "", "", MoveKind.MERGE, MovePhase.HANDOFF, other_shard_id=upper.id)
        _start(draft, move, command.reason)
    else:
        _merge(draft, lower, upper, ())


def finish_split_merge(draft: Draft, command: command_pb2.FinishSplitMerge) -> None:
    """Complete a split or merge: replace the old shards, which have stopped taking writes, with the new ones."""
    move = draft.move(command.move_id)
    if not move.kind.is_split_or_merge:
        raise precondition(f"move {move.id} is a {move.kind.name.lower()}, not a split or merge")
    shards = [draft.shard(shard_id) for shard_id in move.shard_ids]
    if len(command.expected_epochs) != len(shards):
        raise Refused(RefusalReason.INVALID, f"move {move.id} covers {len(shards)} shards; give an epoch for each")
    for shard, epoch in zip(shards, command.expected_epochs, strict=True):
        require_epoch(shard, epoch)
    if move.kind is MoveKind.SPLIT:
        created: tuple[int, ...] = (draft.next_shard_id, draft.next_shard_id + 1)
        outcome = f"shard {shards[0].id} is now shard {created[0]} and shard {created[1]}"
    else:
        created = (draft.next_shard_id,)
        outcome = f"shards {shards[0].id} and {shards[1].id} are now shard {created[0]}"
    # End the move first, because a running move must refer to existing shards.
    draft.put_move(replace(move, phase=MovePhase.DONE, outcome=outcome, created_shard_ids=created))
    draft.record("move", move.id, f"done: {outcome}")
    if move.kind is MoveKind.SPLIT:
        _split(draft, shards[0], move.at, move.shard_ids)
    else:
        _merge(draft, shards[0], shards[1], move.shard_ids)


def _start(draft: Draft, move: Move, reason: str) -> None:
    for shard_id in move.shard_ids:
        shard = draft.shard(shard_id)
        if shard.parents or shard.recovery is not None:
            raise precondition(f"shard {shard.id} is still initializing; try again later")
        if not draft.node(shard.primary).is_serving:
            raise precondition(f"the primary {shard.primary} of shard {shard.id} is not serving")
    move = replace(move, reason=reason, cause=draft.cause, started_ms=draft.time_ms)
    draft.next_move_id += 1
    draft.started_move_id = move.id
    draft.put_move(move)
    what = " and ".join(str(shard_id) for shard_id in move.shard_ids)
    why = f": {reason}" if reason else ""
    draft.record("move", move.id, f"{move.kind.name.lower()} of shard {what} started{why}")


def _split(draft: Draft, shard: Shard, at: int, parents: tuple[int, ...]) -> None:
    lower_id = draft.next_shard_id
    draft.next_shard_id += 2
    draft.drop_shard(shard)
    # Epoch 0 means "never assigned", which the halves inherit.
    epoch = shard.epoch + 1 if shard.in_sync else 0
    draft.put_shard(replace(shard, id=lower_id, hi=at, epoch=epoch, parents=parents))
    draft.put_shard(replace(shard, id=lower_id + 1, lo=at, epoch=epoch, parents=parents))
    draft.created_ids += [lower_id, lower_id + 1]
    draft.record("shard", shard.id, f"split into {lower_id} and {lower_id + 1}")


def _merge(draft: Draft, lower: Shard, upper: Shard, parents: tuple[int, ...]) -> None:
    merged = replace(
        lower,
        id=draft.next_shard_id,
        hi=upper.hi,
        epoch=max(lower.epoch, upper.epoch) + 1 if lower.in_sync else 0,
        absent=tuple(sorted({*lower.absent, *upper.absent})),
        moved_ms=max(lower.moved_ms, upper.moved_ms),
        parents=parents,
        lost_primaries=merge_losses(lower, upper),
        eligible=(),
        forks=tuple(sorted(dict.fromkeys(lower.forks + upper.forks), key=lambda fork: fork.epoch))[-FORKS_MAX:],
    )
    draft.next_shard_id += 1
    draft.drop_shard(lower)
    draft.drop_shard(upper)
    draft.put_shard(merged)
    draft.created_ids.append(merged.id)
    draft.record("shard", merged.id, f"merged from {lower.id} and {upper.id}")


def _require_idle(draft: Draft, shard: Shard) -> None:
    move = draft.move_on(shard.id)
    if move is not None:
        raise precondition(f"shard {shard.id} is moving (move {move.id}); wait for it, or abort it")
    if shard.restoring_from:
        raise precondition(f"shard {shard.id} is being restored; finish with `clusterctl restore shards FILE` first")
    if shard.quarantine:
        raise precondition(
            f"shard {shard.id} is in quarantine: {shard.quarantine}; run `clusterctl shards release {shard.id}` first"
        )
