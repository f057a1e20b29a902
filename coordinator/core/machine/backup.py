"""Encode the masters' state as a backup, and derive a new cluster's initial state from one. No I/O.

Format: "FCMAST" | version u16 | header length u32 | body length u64 | crc32 u32 | header | body. The header is a
`BackupHeader`, the body is a `Snapshot`, and the checksum covers both. All numbers are big-endian.

A restored cluster must never be mistaken for the original, or for another restore of the same file:

1. It has a new cluster ID: 8 hex digits of Unix time, 8 random ones, then 16 derived from the backup and the restore
   options. All its masters need the same ID. The second half proves that they also start from the same state;
   otherwise they would diverge permanently.
2. Every counter jumps past any value the old cluster can have reached, like etcd's `--bump-revision`. Workers then
   accept new assignments (index), fenced replicas stay fenced (epochs), shard and move IDs are not reused, and no old
   log wins an election (term). Shards that were never assigned stay at epoch 0.
3. A shard that will be loaded from a backup gets a new ID. A surviving worker therefore sets its newer copy aside
   instead of having it overwritten.
4. Workers may have served an earlier restore, which the backup knows nothing about. Epochs therefore start from the
   time in the cluster ID, and new shard IDs from a checksum of it.

The list of masters is dropped.

The original may still be running, so a restored cluster starts on hold (`ClusterSettings.is_on_hold`). It serves its
data and accepts tasks, but does nothing by itself until `clusterctl resume`. Workers learn that from the catalog,
which they need before they own a task. Launches committed after the backup are unknown, so unfinished launches end,
and the times before the end of the hold are skipped.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError

from coordinator.api.v1 import snapshot_pb2
from coordinator.common.model import Shard
from coordinator.common.model.errors import CorruptData, InvalidRequest
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import machine_parts
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.shard_index import build_index
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State

INDEX_LEAP = 10**12
"""The amount that a restore adds to the log index, to exceed any index that the original cluster has reached.

It equals over six years of log entries at 5,000 per second. The index still fits a JSON number after 9,000 restores.
"""
TERM_LEAP = 10**6
"""The amount that a restore adds to the Raft term, so that no log of the original cluster wins an election.

It equals three days of continuous elections at the shortest election timeout.
"""
EPOCH_LEAP = 10**6
"""The margin that a restore adds to shard epochs: an upper bound on one shard's replica changes after the backup."""
ID_LEAP = 10**6
"""The margin that a restore adds to the next shard and move IDs: an upper bound on those used after the backup."""
NONCE_DIGITS = 16
"""Number of hex digits in a restored cluster's ID that differ between restores."""
_TIME_DIGITS = 8
MAGIC = b"FCMAST"
_VERSION = 1
_HEADER = struct.Struct(">6sHIQI")
_DIGEST_DIGITS = 16


@dataclass(frozen=True, slots=True)
class Backup:
    """The decoded replicated state of the masters in a backup, with its header. It excludes the shards' data."""

    header: snapshot_pb2.BackupHeader
    state: State
    digest: str
    """Truncated SHA-256 of the encoded form, in hex. It serves as the backup ID."""


@dataclass(frozen=True, slots=True)
class RestoreOptions:
    """Choices that affect the restored state, so they must be the same for every master."""

    user_state: bool = False
    """Forget the old workers and wait for the backup's user state to be loaded."""

    @property
    def flags(self) -> list[str]:
        """The equivalent flags of `clusterctl restore masters`."""
        return ["--user-state"] if self.user_state else []


DEFAULT_OPTIONS = RestoreOptions()


def encode_backup(
    header: snapshot_pb2.BackupHeader, state: State, encode: Callable[[State], bytes] = encode_snapshot
) -> bytes:
    """Serialize a backup. The header's index and cluster ID are taken from `state`."""
    head = snapshot_pb2.BackupHeader()
    head.CopyFrom(header)
    head.index, head.cluster_id = state.index, state.cluster_id
    first, body = head.SerializeToString(deterministic=True), encode(state)
    checksum = zlib.crc32(body, zlib.crc32(first))
    return b"".join((_HEADER.pack(MAGIC, _VERSION, len(first), len(body), checksum), first, body))


def decode_backup(data: bytes, name: str) -> Backup:
    """Parse the output of `encode_backup`. Raises CorruptData, with the file name `name`, for any other input."""
    if data[: len(MAGIC)] != MAGIC:
        raise CorruptData(f"{name}: not a backup; use a file written by `clusterctl backup create`")
    if len(data) < _HEADER.size:
        raise CorruptData(f"{name}: truncated after {len(data)} bytes; use another backup")
    _, version, header_bytes, body_bytes, checksum = _HEADER.unpack_from(data)
    if version != _VERSION:
        raise CorruptData(f"{name}: version {version} of the format, but {_VERSION} is supported; upgrade `clusterctl`")
    found, wanted = len(data) - _HEADER.size, header_bytes + body_bytes
    if found != wanted:
        raise CorruptData(f"{name}: found {found} bytes, expected {wanted}; use another backup")
    if zlib.crc32(memoryview(data)[_HEADER.size :]) != checksum:
        raise CorruptData(f"{name}: the checksum does not match; use another backup")
    body_at = _HEADER.size + header_bytes
    try:
        header = snapshot_pb2.BackupHeader.FromString(data[_HEADER.size : body_at])
        state = decode_snapshot(data[body_at:])
    except DecodeError as error:
        raise CorruptData(f"{name}: its header cannot be read: {error}; use another backup") from None
    except CorruptData as error:
        raise CorruptData(f"{name}: {error}") from None
    if (header.index, header.cluster_id) != (state.index, state.cluster_id) or not state.cluster_id:
        raise CorruptData(f"{name}: the header does not match the state; use another backup")
    return Backup(header, state, hashlib.sha256(data).hexdigest()[:_DIGEST_DIGITS])


def make_nonce(now_s: float, random_bytes: bytes) -> str:
    """Return the first half of a restored cluster's ID, from the Unix time and at least four random bytes."""
    return f"{int(now_s):0{_TIME_DIGITS}x}{random_bytes.hex()}"[:NONCE_DIGITS]


def restored_id(backup: Backup, nonce: str, options: RestoreOptions = DEFAULT_OPTIONS) -> str:
    """Return the ID of a restored cluster. `nonce` comes from `make_nonce`."""
    return nonce + hashlib.sha256(" ".join([backup.digest, *options.flags]).encode()).hexdigest()[:_DIGEST_DIGITS]


def check_restored_id(backup: Backup, cluster_id: str, options: RestoreOptions = DEFAULT_OPTIONS) -> None:
    """Raise InvalidRequest unless `cluster_id` came from restoring this backup with these options."""
    nonce = cluster_id[:NONCE_DIGITS]
    candidates = (RestoreOptions(user_state=False), RestoreOptions(user_state=True))
    used = next((candidate for candidate in candidates if restored_id(backup, nonce, candidate) == cluster_id), None)
    if used is None or set(nonce) - set("0123456789abcdef"):
        raise InvalidRequest(
            f"cluster id {cluster_id!r} does not match this backup; give every master the same file, and the id that "
            "the first restore printed"
        )
    if used != options:
        way = "with --user-state" if used.user_state else "without --user-state"
        raise InvalidRequest(f"cluster id {cluster_id} was created {way}; restore every master the same way")


def restored_state(backup: Backup, cluster_id: str, options: RestoreOptions = DEFAULT_OPTIONS) -> State:
    """Return the initial state of the new cluster."""
    state = backup.state
    shards = {
        shard.id: replace(shard, epoch=_restored_epoch(shard.epoch, cluster_id), eligible=(), recovery=None)
        for shard in state.shards.values()
    }
    restored = replace(
        state,
        cluster_id=cluster_id,
        index=state.index + INDEX_LEAP,
        shards=Map(shards),
        shard_index=build_index(shards.values()),
        settings=replace(state.settings, is_on_hold=True),
        masters=Map(),
        members=(),
        next_shard_id=state.next_shard_id + ID_LEAP + zlib.crc32(cluster_id.encode()),
        next_move_id=state.next_move_id + ID_LEAP,
    )
    draft = Draft(restored, restored.index, restored.time_ms, "restore")
    for part in machine_parts():
        part.on_restore(draft)
        if options.user_state:
            part.forget_workers(draft)
    restored = draft.finish()
    if not options.user_state:
        # A load that was in progress may have finished and been followed by writes, so it must not resume in place.
        return _replace_shards(restored, {id: one.restoring_from for id, one in shards.items() if one.restoring_from})
    return _replace_shards(replace(restored, nodes=Map()), dict.fromkeys(shards, backup.digest))


def _restored_epoch(epoch: int, cluster_id: str) -> int:
    """Return an epoch above those of the old cluster, and of all clusters that were restored before this one."""
    if not epoch:
        return 0
    # Epochs grow by less than one per millisecond, so the time-based one is higher unless a clock was wrong.
    from_time = int(cluster_id[:_TIME_DIGITS], 16) * 1_000 + EPOCH_LEAP
    return from_time if from_time > epoch else epoch + EPOCH_LEAP


def _replace_shards(state: State, backup_ids: dict[int, str]) -> State:
    """Replace each shard in `backup_ids` with a new, unassigned shard that waits for the given backup."""
    if not backup_ids:
        return state
    first_id = state.next_shard_id
    shards = dict(state.shards)
    for new_id, old_id in enumerate(sorted(backup_ids), first_id):
        old = shards.pop(old_id)
        shards[new_id] = Shard(new_id, old.lo, old.hi, restoring_from=backup_ids[old_id])
    return replace(
        state,
        shards=Map(shards),
        shard_index=build_index(shards.values()),
        next_shard_id=first_id + len(backup_ids),
        moves=Map({move.id: move for move in state.moves.values() if move.shard_id in shards}),
        move_of_shard=Map({id: move_id for id, move_id in state.move_of_shard.items() if id in shards}),
    )


def restored_term(backup: Backup) -> int:
    """Return the term of the new cluster's first log entries."""
    return backup.header.term + TERM_LEAP
