"""Commands that restart a shard from a surviving copy and record where its history may have forked.

A recovery has two steps. `RecoverShard` makes one worker the only replica and names the copies to build its store from.
`InitializeShards` ends the recovery once that store exists. The shard serves nothing in between, so a worker that
crashes can simply build the store again.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import MovePhase
from coordinator.common.model.codec import fork_from_proto
from coordinator.common.model.shard import Fork, Recovery, add_fork
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.moves import end_move, precondition, require_epoch, roll_back
from coordinator.core.machine.restoring import base_sequence_at


def recover_shard(draft: Draft, command: command_pb2.RecoverShard) -> None:
    """Replace a shard's replica set with one worker that starts from the given copies, or empty without any."""
    shard = draft.shard(command.shard_id)
    require_epoch(shard, command.expected_epoch)
    if not shard.is_initialized:
        raise precondition(f"shard {shard.id} has never been initialized, so there is nothing to recover")
    if not draft.node(command.node_id).is_serving:
        raise precondition(f"worker {command.node_id} is not running; start it first")
    epoch = draft.next_epoch(shard)
    if (move := draft.move_on(shard.id)) is not None:
        if move.phase is MovePhase.REMOVING:
            end_move(draft, move, MovePhase.ABORTED, "the shard is being recovered")
        else:
            roll_back(draft, move, "the shard is being recovered")
    forks = shard.forks
    for copy in command.copies:
        forks = add_fork(forks, Fork(copy.shard_id, epoch, copy.last_sequence, copy.last_epoch))
    base_sequence = 0 if command.copies else base_sequence_at(draft.time_ms)
    # A store built from several copies continues at the highest sequence number, as after a merge.
    start = max(((copy.last_sequence, copy.last_epoch) for copy in command.copies), default=(base_sequence, 0))
    restoring_from = command.backup_id
    if shard.restoring_from and any(
        copy.shard_id == shard.id and copy.last_sequence >= shard.base_sequence for copy in command.copies
    ):
        # The copy is partly loaded and must stay closed. An older copy ends the restore, so no load overwrites it.
        restoring_from, base_sequence = shard.restoring_from, shard.base_sequence
    if (tail := shard.unacknowledged) and not tail.epoch and shard.eligible:
        tail = replace(tail, epoch=epoch)
    draft.put_shard(
        replace(
            shard,
            epoch=epoch,
            primary=command.node_id,
            in_sync=(command.node_id,),
            joining=(),
            absent=(),
            parents=(),
            base_sequence=base_sequence,
            restoring_from=restoring_from,
            eligible=shard.eligible if command.is_lossless else (),
            forks=add_fork(forks, Fork(shard.id, epoch, *start)),
            unacknowledged=tail,
            recovery=Recovery(epoch, tuple(copy.path for copy in command.copies)),
        )
    )
    if not command.is_lossless:
        draft.lossy_recoveries += 1
    source = f"from its copy at sequence {start[0]}" if command.copies else "with an empty store"
    loss = "no acknowledged write is lost" if command.is_lossless else "an operator accepted data loss"
    draft.record("shard", shard.id, f"recovering on {command.node_id} {source}; {loss}")


def record_forks(draft: Draft, command: command_pb2.RecordForks) -> None:
    """Store two kinds of log position that primaries report in their shards, ignoring outdated reports.

    A fork is where a shard resumed from a store that may have been out of date. An `unacknowledged` position is where a
    primary stopped acknowledging writes, because too few replicas were in sync.
    """
    for fork in map(fork_from_proto, command.forks):
        shard = draft.shards.get(fork.shard_id)
        if shard is not None and not fork.is_recorded_in(shard.forks):
            draft.put_shard(replace(shard, forks=add_fork(shard.forks, fork)))
    for fork in map(fork_from_proto, command.unacknowledged):
        shard = draft.shards.get(fork.shard_id)
        if shard is None or shard.epoch != fork.epoch or not shard.eligible:
            continue
        if shard.unacknowledged is None or shard.unacknowledged.epoch:  # Keep a pending one: it covers more records.
            draft.put_shard(replace(shard, unacknowledged=replace(fork, epoch=0)))
