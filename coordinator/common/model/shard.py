"""The replicated record of a shard: a contiguous range of key hashes, and the workers that hold it.

The *primary* serves the shard and replicates its writes to the other workers in `in_sync`. A worker in `joining` is
still receiving its copy. The *epoch* increases with every change of the replica set, which fences out messages from
earlier configurations. The *generation* is the Raft index of the record's last change.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.model.clock import UNSET_MS, WallMs

SPLIT_BYTES = 128 << 20
"""A larger shard is split, into halves of equal size instead of equal numbers of users."""
FORKS_MAX = 16
"""Forks remembered per shard. A restart of all replicas adds one if the shard was written since the last restart."""


@dataclass(frozen=True, slots=True)
class Fork:
    """The log position at which a shard resumed, in `epoch`, from a store that may have been out of date.

    A restarted worker cannot tell whether its disk was rolled back. Records of earlier epochs beyond this position are
    not part of the shard's history, although they may have been acknowledged. Compare PostgreSQL's timeline history.
    """

    shard_id: int
    epoch: int
    last_sequence: int
    last_epoch: int
    since_epoch: int = 0
    """The fork does not apply to a log whose last record is from before this epoch."""

    def excludes(self, shard_id: int, last_sequence: int, last_epoch: int) -> bool:
        """Return whether a log that ends at this position has records that are not in the shard's history."""
        is_beyond = (last_epoch, last_sequence) > (self.last_epoch, self.last_sequence)
        return shard_id == self.shard_id and self.since_epoch <= last_epoch < self.epoch and is_beyond

    def is_recorded_in(self, forks: tuple[Fork, ...]) -> bool:
        """Return True if `forks` has this fork or a later one of the same shard."""
        return any(fork.shard_id == self.shard_id and fork.epoch >= self.epoch for fork in forks)


def add_fork(forks: tuple[Fork, ...], new: Fork) -> tuple[Fork, ...]:
    """Append a fork, and drop the shard's earlier forks whose epoch is after the new fork's last record."""
    kept = [fork for fork in forks if fork.shard_id != new.shard_id or fork.epoch <= new.last_epoch]
    return (*kept, new)[-FORKS_MAX:]


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery in progress. The primary builds its store from the files in `paths`, or starts empty without any."""

    epoch: int
    paths: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LostPrimary:
    """A worker that was lost while it was primary of a shard."""

    node_id: str
    at_ms: WallMs


@dataclass(frozen=True, slots=True)
class Shard:
    """One shard.

    Invariant: 0 <= lo < hi <= 2^64; primary is in `in_sync` or both are empty; `in_sync`, `joining` and `absent` are
    sorted and disjoint; only an initialized shard has parents.
    """

    id: int
    lo: int
    hi: int
    epoch: int = 0
    primary: str = ""
    in_sync: tuple[str, ...] = ()
    joining: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    """Workers that dropped out of `in_sync` after a failure. Cleared once the shard is fully replicated without them.
    """
    generation: int = 0
    moved_ms: WallMs = UNSET_MS
    is_initialized: bool = False
    """True once every initial replica has created its store. Nothing is served until then. Afterwards, a missing store
    means data loss.
    """
    parents: tuple[int, ...] = ()
    """Shards that it was split or merged from, in key order. Cleared once every replica has built its store."""
    lost_primaries: tuple[LostPrimary, ...] = ()
    """Workers that were lost while primary of this shard, oldest first; bounded."""
    quarantine: str = ""
    """Why it is quarantined, or empty. A quarantined shard is not moved or placed on new workers."""
    eligible: tuple[str, ...] = ()
    """Workers that left `in_sync` and still have every acknowledged write, because too few replicas have been in sync
    since then to acknowledge any. These are Kafka's eligible leader replicas (KIP-966)."""
    forks: tuple[Fork, ...] = ()
    """Oldest first, including those of the shards that this one was split or merged from."""
    unacknowledged: Fork | None = None
    """The log position at which the primary stopped acknowledging writes, because too few replicas were in sync.
    Without it, an eligible replica that lacks the later records would look like one whose disk was rolled back. Its
    `epoch` is 0 until a recovery sets it. While that is 0, the field is cleared together with `eligible`."""
    recovery: Recovery | None = None
    restoring_from: str = ""
    """ID of the backup that is being loaded. While it is set, workers refuse ordinary reads and writes."""
    base_sequence: int = 0
    """Sequence number at which the first stores start. Every value version in the shard is higher."""

    @property
    def replicas(self) -> tuple[str, ...]:
        """Workers that hold or receive a copy: in sync first, then joining."""
        return self.in_sync + self.joining

    @property
    def may_change(self) -> bool:
        """True when its replicas may be moved: it is initialized, and neither in recovery nor in quarantine."""
        return self.is_initialized and self.recovery is None and not self.quarantine

    @property
    def key_share(self) -> float:
        """Share of the key-hash space, above 0, at most 1."""
        return (self.hi - self.lo) / (1 << 64)
