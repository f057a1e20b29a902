"""The interfaces through which the state service uses shards. `worker_agent.cluster.shards` implements them.

Use them only on the event loop. A shard's properties can change at any `await`, so check them again afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Protocol

from coordinator.common.model.errors import CorruptData, NotPrimary
from worker_agent.cluster.storage.interface import Reader


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """A worker's ID and address."""

    node_id: str = ""
    """The worker's ID; empty if unknown."""
    address: str = ""
    """gRPC host:port; empty if unknown."""


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """The result of looking up a shard that has no replica on this worker."""

    shard_id: int = 0
    """The ID of the shard that contains the key hash; 0 if this worker never hosted it."""
    epoch: int = 0
    """Highest epoch that this worker has seen for the shard."""
    primary: NodeAddress = NodeAddress()
    """Last known primary: the handoff successor, or the primary when this replica was removed."""


class HostedShard(Protocol):
    """A local replica in any role. Once removed, split or merged, it never serves or becomes primary again."""

    @property
    def shard_id(self) -> int: ...

    @property
    def epoch(self) -> int:
        """The epoch of the current assignment."""
        ...

    @property
    def primary_epoch(self) -> int:
        """The epoch in which `primary` leads: the current one, or the next one after a handoff."""
        ...

    @property
    def primary(self) -> NodeAddress:
        """The assigned primary, or the successor after a handoff."""
        ...

    @property
    def is_primary(self) -> bool:
        """Whether this worker is `primary`. A primary does not serve while recovering, handing off or sealed."""
        ...

    @property
    def is_serving(self) -> bool:
        """Whether the shard accepts reads and writes. Implies `is_primary`."""
        ...

    @property
    def lo(self) -> int:
        """First key hash of the shard's range."""
        ...

    @property
    def hi(self) -> int:
        """First key hash after the shard's range, at most 2^64."""
        ...

    @property
    def restoring_from(self) -> str:
        """ID of the backup that is being loaded. While it is set, only imports may use the shard."""
        ...

    @property
    def in_sync(self) -> Sequence[str]:
        """The workers that hold the in-sync replicas."""
        ...

    @property
    def in_sync_count(self) -> int:
        """The number of in-sync replicas in the current assignment, including this one."""
        ...

    @property
    def min_in_sync(self) -> int:
        """The minimum number of in-sync replicas needed to acknowledge a write."""
        ...

    @property
    def reader(self) -> Reader | None:
        """The store's reader, or None without a store. While serving, it exists and sees all completed writes."""
        ...

    def may_read(self) -> bool:
        """Return True if the shard is serving and holds all required leases. They outlast a pause of the clock."""
        ...

    def may_read_alone(self) -> bool:
        """Like `may_read`, but return False if there is a replica that could confirm the read."""
        ...

    def barrier(self) -> Awaitable[object]:
        """Wait until the replicas confirm that the shard had no other primary at this call. Raises CoordinatorError.

        A read of the applied rows is then linearizable, whether it was made before the call or after the wait.
        """
        ...

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        """Replicate a serialized Effects. The future resolves to its sequence number once `reader` sees it.

        This call fixes the write's position in the log, so do not `await` between evaluating and submitting a write.

        The future always completes. It fails with a CoordinatorError if the write fails or the shard stops serving, and
        with NotPrimary if the shard is not serving now. The error is definite only if the record will never be applied.
        Cancelling the future does not cancel the write.
        """
        ...

    def report_corruption(self, error: CorruptData) -> bool:
        """Report corruption found by a read.

        Returns True if the replica is abandoned and another will take over, or False for the last copy, which keeps
        serving its intact rows.
        """
        ...

    def stale_age_s(self) -> float | None:
        """Return the seconds since this replica last knew that it had all committed writes.

        Returns 0 on a primary with valid leases, and None if the replica is incomplete or was never up to date.
        """
        ...


class ShardHost(Protocol):
    """The shards of this worker."""

    @property
    def shards(self) -> Sequence[HostedShard]:
        """The shards that are assigned to this worker."""
        ...

    def locate(self, key_hash: int) -> HostedShard | Elsewhere:
        """Find the shard whose range contains the hash in the current assignment."""
        ...

    def changed(self) -> Awaitable[None]:
        """Wait until a shard is added or removed, or changes its role, epoch, primary or serving state.

        Changes count from this call, not from the `await`. Spurious wake-ups are allowed.
        """
        ...


def serving_reader(shard: HostedShard) -> Reader:
    """Return the reader of a shard that is served here and is not being restored. Raises NotPrimary otherwise."""
    if not shard.is_serving or shard.restoring_from or shard.reader is None:
        raise NotPrimary(f"shard {shard.shard_id} is not served here")
    return shard.reader
