"""State machine rules for shards that are being loaded from a backup.

A restoring shard starts empty. It replicates, fails over and moves like any other shard, but it is not split or
merged, and workers accept only imports from the backup it names. `FinishRestore` opens it to clients.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import MovePhase, WallMs
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft


def base_sequence_at(time_ms: WallMs) -> int:
    """Return a sequence number above every value version issued before `time_ms`.

    Clients may still hold versions of lost data. If a replacement shard issued those versions again, a stale
    compare-and-set could succeed. The highest lost version is unknown, but no shard commits a write per microsecond,
    so the time in microseconds is an upper bound. It fits a JSON number (2^53) until the year 2255.
    """
    return time_ms * 1_000


def finish_restore(draft: Draft, command: command_pb2.FinishRestore) -> None:
    """Open a loaded shard to clients. Do nothing if it is already open."""
    shard = draft.shard(command.shard_id)
    if not shard.restoring_from:
        return
    if shard.restoring_from != command.backup_id:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"shard {shard.id} is being restored from backup {shard.restoring_from}, not {command.backup_id}",
        )
    if any(fork.epoch > command.start_epoch for fork in shard.forks):
        raise Refused(
            RefusalReason.PRECONDITION,
            f"shard {shard.id} was recovered or restarted during the load and may be incomplete",
        )
    move = draft.move_on(shard.id)
    # During a handoff the next epoch is reserved for the successor.
    if not shard.is_initialized or (move is not None and move.phase is MovePhase.HANDOFF):
        raise Refused(RefusalReason.STALE, f"shard {shard.id} is initializing or changing its primary; try again")
    # The new epoch fences replicas that still accept imports, so a delayed import cannot overwrite a client's write.
    draft.put_shard(replace(shard, restoring_from="", epoch=shard.epoch + 1))
    draft.record("shard", shard.id, f"restored from backup {command.backup_id}")
