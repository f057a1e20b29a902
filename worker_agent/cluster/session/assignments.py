"""Turn the leader's assignments into the set of shards to host. A state machine without I/O.

Invariants:

- An assignment applies only once it is durable, so a crash loses nothing that the worker has reported. Removing a role
  can wait for the disk too, because epochs and leases fence the replica (replication/replica.py).
- Epochs never decrease: an entry below the highest epoch seen for its shard is ignored.
- After a restart, the stored assignment provides epochs but no roles. Roles come only from a new assignment.

One assignment is written at a time. Each is complete, so only the newest of those that arrive meanwhile is kept. The
one being written is still applied, so a steady stream of assignments cannot prevent progress.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from coordinator.api.v1 import session_pb2
from coordinator.common.model.codec import fork_from_proto, recovery_from_proto
from coordinator.common.model.errors import CorruptData
from worker_agent.cluster.replication.interface import ReplicaRole, ShardView

MAGIC = b"WASSIGN1"
"""The first bytes of the assignment file. The final digit is its format version."""
_HEADER = struct.Struct(">8sIII")
"""The assignment file's header: MAGIC, cluster ID length, assignment length, and CRC-32 of the ID and assignment."""
_ROLES = {role.value: role for role in ReplicaRole}


@dataclass(frozen=True, slots=True)
class Stored:
    """The contents of the assignment file."""

    cluster_id: str
    assignment: session_pb2.Assignment


@dataclass(frozen=True, slots=True)
class Persist:
    """Write `content` to the file, atomically and durably, then call `on_persisted`."""

    generation: int
    content: bytes


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The result of applying a persisted assignment, and the next write, if any."""

    generation: int
    views: tuple[ShardView, ...]
    """The shards, sorted by id."""
    peers: Mapping[str, str]
    """Addresses (host:port) of the shards' other workers, by id."""
    copy_bytes_per_s: int
    """Rate limit for sending shard copies; 0 for unlimited."""
    next_write: Persist | None
    ignored: tuple[str, ...]
    """One message for each shard of the assignment that was ignored, because of a stale epoch or an unknown role."""


class AssignmentTracker:
    """Orders the writes of the worker's assignments, and derives the shards to host from each durable one.

    `stored` is the decoded assignment file, if any. `min_in_sync` is this worker's configured value; an assignment's
    value applies if it is higher.
    """

    def __init__(self, stored: Stored | None, min_in_sync: int) -> None:
        self._min_in_sync = min_in_sync
        self._views: dict[int, ShardView] = {}
        self._entries: dict[int, tuple[session_pb2.ShardAssignment, ShardView]] = {}
        """The current entries with their views, cached because most shards do not change between assignments."""
        self._epochs: dict[int, int] = {}
        self._jobs: tuple[session_pb2.JobAssignment, ...] = ()
        self._generation = 0
        self._writing: Stored | None = None
        self._waiting: Stored | None = None
        self.cluster_version = 0
        """The cluster version in the latest durable assignment, also one from before a restart."""
        if stored is not None:
            self.cluster_version = stored.assignment.cluster_version
            self._record_epochs(stored.assignment)

    # Queries

    @property
    def generation(self) -> int:
        """Generation of the applied assignment; 0 until this process applies one."""
        return self._generation

    @property
    def views(self) -> tuple[ShardView, ...]:
        """The assigned shards, sorted by id."""
        return tuple(self._views[shard_id] for shard_id in sorted(self._views))

    @property
    def jobs_owned(self) -> tuple[str, ...]:
        """Sorted IDs of the cron jobs for which this worker is the first choice (rank 0)."""
        return tuple(sorted(job.job_id for job in self._jobs if job.rank == 0))

    @property
    def jobs_standing_by(self) -> tuple[str, ...]:
        """Jobs that this worker is a standby of, sorted."""
        return tuple(sorted(job.job_id for job in self._jobs if job.rank > 0))

    def epoch_seen(self, shard_id: int) -> int:
        """Return the highest epoch seen for the shard, or 0."""
        return self._epochs.get(shard_id, 0)

    def new_epochs(self, assignment: session_pb2.Assignment) -> dict[int, int]:
        """Return the epochs in `assignment` that are higher than any seen, by shard id.

        Shards removed by the assignment being written are excluded. They will be closed and reopened, and a reopened
        replica assumes that a previous process may have used any epoch already in its store.
        """
        # During a handoff the primary passes the next epoch on directly (replication/handoff.py).
        epochs = {entry.shard.id: entry.shard.epoch + bool(entry.handoff_to) for entry in assignment.shards}
        if self._writing is not None:
            staying = {entry.shard.id for entry in self._writing.assignment.shards}
            epochs = {shard_id: epoch for shard_id, epoch in epochs.items() if shard_id in staying}
        return {shard_id: epoch for shard_id, epoch in epochs.items() if epoch > self._epochs.get(shard_id, 0)}

    def validate(self) -> None:
        """Assert the invariants."""
        assert self._waiting is None or self._writing is not None, "a queued assignment requires a write in progress"
        for view in self._views.values():
            assert view.epoch <= self.epoch_seen(view.shard_id), f"shard {view.shard_id} has an epoch that was not seen"
            assert 0 <= view.lo < view.hi <= 1 << 64, f"shard {view.shard_id} has no range"

    # Inputs

    def on_assignment(self, assignment: session_pb2.Assignment, cluster_id: str) -> Persist | None:
        """Return the write for an accepted assignment, or None if it must wait for an earlier write."""
        arrived = Stored(cluster_id, assignment)
        if self._writing is not None:
            self._waiting = arrived
            return None
        return self._write(arrived)

    def on_persisted(self) -> ApplyResult:
        """Apply the assignment whose write has completed."""
        assert self._writing is not None, "on_persisted answers a Persist"
        assignment, self._writing = self._writing.assignment, None
        self._views, ignored = self._build_views(assignment)
        self._jobs = tuple(assignment.jobs)
        self._generation = assignment.generation
        self.cluster_version = assignment.cluster_version
        next_write = None
        if self._waiting is not None:
            waiting, self._waiting = self._waiting, None
            next_write = self._write(waiting)
        return ApplyResult(
            generation=assignment.generation,
            views=self.views,
            peers={peer.node_id: peer.grpc_address for peer in assignment.peers},
            copy_bytes_per_s=assignment.copy_bytes_per_s,
            next_write=next_write,
            ignored=ignored,
        )

    def _write(self, stored: Stored) -> Persist:
        self._writing = stored
        return Persist(stored.assignment.generation, encode(stored))

    def _record_epochs(self, assignment: session_pb2.Assignment) -> None:
        for entry in assignment.shards:
            self._epochs[entry.shard.id] = max(self.epoch_seen(entry.shard.id), entry.shard.epoch)

    def _build_views(self, assignment: session_pb2.Assignment) -> tuple[dict[int, ShardView], tuple[str, ...]]:
        """Record the assignment's epochs. Return the shards to host and the reasons for ignored entries."""
        views: dict[int, ShardView] = {}
        ignored: list[str] = []
        before, self._entries = self._entries, {}
        copies_min = max(self._min_in_sync, assignment.min_in_sync)
        for entry in assignment.shards:
            min_in_sync = copies_min + entry.duplicate_replicas
            shard = entry.shard
            known = before.get(shard.id)
            if known is not None and known[0] == entry and known[1].min_in_sync == min_in_sync:
                self._entries[shard.id], views[shard.id] = known, known[1]
                continue
            seen = self.epoch_seen(shard.id)
            self._epochs[shard.id] = max(seen, shard.epoch)
            if shard.epoch < seen:
                ignored.append(f"shard {shard.id} is assigned at epoch {shard.epoch}, but epoch {seen} was seen before")
                continue
            role = _ROLES.get(entry.role)
            if role is None:
                ignored.append(f"shard {shard.id} is assigned in role {entry.role}, which this version does not know")
                continue
            view = views[shard.id] = ShardView(
                shard_id=shard.id,
                lo=shard.lo,
                hi=shard.hi or 1 << 64,
                epoch=shard.epoch,
                role=role,
                primary=shard.primary,
                in_sync=tuple(shard.in_sync),
                joining=tuple(shard.joining),
                is_initialized=entry.initialized,
                handoff_to=entry.handoff_to,
                is_sealed=entry.seal,
                parents=tuple(entry.parents),
                has_absent=bool(shard.absent),
                move_id=entry.move_id,
                forks=tuple(map(fork_from_proto, shard.forks)),
                recovery=recovery_from_proto(shard.recovery),
                restoring_from=shard.restoring_from,
                base_sequence=shard.base_sequence,
                min_in_sync=min_in_sync,
            )
            self._entries[shard.id] = (entry, view)
        return views, tuple(ignored)


def encode(stored: Stored) -> bytes:
    """Serialize the assignment file."""
    cluster_id = stored.cluster_id.encode("utf-8")
    assignment = stored.assignment.SerializeToString(deterministic=True)
    checksum = zlib.crc32(assignment, zlib.crc32(cluster_id))
    return _HEADER.pack(MAGIC, len(cluster_id), len(assignment), checksum) + cluster_id + assignment


def decode(content: bytes, name: str) -> Stored:
    """Parse the assignment file. Raises CorruptData, with `name` as the file's path."""
    advice = f"{name} is corrupt; move the file away to start the worker without its stored assignment"
    if len(content) < _HEADER.size:
        raise CorruptData(f"{advice} ({len(content)} bytes, shorter than the header)")
    magic, cluster_id_bytes, assignment_bytes, checksum = _HEADER.unpack_from(content)
    body = content[_HEADER.size :]
    if magic != MAGIC:
        raise CorruptData(f"{advice} (it begins with {magic!r} instead of {MAGIC!r})")
    if len(body) != cluster_id_bytes + assignment_bytes:
        raise CorruptData(f"{advice} ({len(body)} bytes, expected {cluster_id_bytes + assignment_bytes})")
    if zlib.crc32(body) != checksum:
        raise CorruptData(f"{advice} (its checksum is wrong)")
    try:
        cluster_id = body[:cluster_id_bytes].decode("utf-8")
        assignment = session_pb2.Assignment.FromString(body[cluster_id_bytes:])
    except (UnicodeDecodeError, DecodeError) as error:
        raise CorruptData(f"{advice} ({error})") from None
    return Stored(cluster_id, assignment)
