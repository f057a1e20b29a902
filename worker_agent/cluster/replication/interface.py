"""The events, actions and settings of the replica state machine.

    state service --> shard (shards/shard.py) -- events --> replica (replica.py)
                        |    |                <-- actions --
                        |    +--> transport (transport.py) <--> peers
                        +--> store (storage/store.py)

The replica does no I/O. Its host performs the actions in order and feeds the results back as events. One thread at a
time uses a store, while its `Reader` runs concurrently on the event loop. The actions and events of the store
are in storage/operations.py.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import UNSET_MS, Monotonic, WallMs
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.shard import Fork, Recovery
from worker_agent.cluster.storage.interface import StorePosition
from worker_agent.cluster.storage.operations import Flushed, StoreDone, StoreFailed, StoreOperation

# Assignments


class ReplicaRole(enum.Enum):
    """A worker's role in one shard; the value is the number in session.proto."""

    PRIMARY = 1
    IN_SYNC = 2
    JOINING = 3


@dataclass(frozen=True, slots=True)
class ShardView:
    """One shard in a worker's current assignment."""

    shard_id: int
    lo: int
    hi: int
    """Exclusive end of the shard's key hash range [lo, hi), at most 2^64."""
    epoch: int
    role: ReplicaRole
    primary: str
    in_sync: tuple[str, ...]
    """All in-sync workers, sorted, including this one if it is in sync."""
    joining: tuple[str, ...]
    is_initialized: bool = True
    """False until all initial replicas have created their stores; nothing is served until then.

    Afterwards, a missing store means data loss.
    """
    handoff_to: str = ""
    """ID of the worker that becomes primary in a planned handoff, or empty. The next epoch is reserved for it."""
    is_sealed: bool = False
    """The primary must stop and have all replicas apply the whole log, ready for a split or merge."""
    parents: tuple[int, ...] = ()
    """The shards that this one was split or merged from. Its store is built from theirs if it does not exist yet."""
    move_id: int = 0
    forks: tuple[Fork, ...] = ()
    recovery: Recovery | None = None
    restoring_from: str = ""
    """ID of the backup that is being loaded; empty for a shard that is open to clients."""
    base_sequence: int = 0
    """The log sequence number at which the empty stores of a new shard start."""
    has_absent: bool = False
    """Whether a worker has left the shard's replica set and may return. The log is then kept for it to catch up."""
    min_in_sync: int = 1
    """Minimum number of in-sync replicas needed to acknowledge a write.

    With fewer, the primary also needs its session lease, because the masters may replace it with an eligible replica:
    one that has left the in-sync set but still has every acknowledged write.
    """


# Events and actions. A commit creates about twenty, and a frozen dataclass takes ten times as long as a Struct.


class Assigned(Struct, frozen=True):
    """A new assignment is durable and in effect.

    The first one carries the store's position; None there means that there is no usable store.
    """

    view: ShardView
    position: StorePosition | None = None


class PrepareEpoch(Struct, frozen=True):
    """Persist an epoch early: its assignment is not in effect yet, or it is reserved for a handoff."""

    epoch: int


class Submit(Struct, frozen=True):
    """Ask the primary to replicate a payload. Completes with a Settle that has the same token."""

    token: int
    payload: bytes
    time_ms: WallMs = UNSET_MS
    """The record's timestamp."""


class Barrier(Struct, frozen=True):
    """Ask all required replicas to confirm that this one is still their primary. Completes with a Settle."""

    token: int


class PeerConnected(Struct, frozen=True):
    """A stream to a worker has opened. No message from an older stream will arrive.

    A new replica receives this for each existing stream after its first Assigned.
    """

    node_id: str


class PeerLost(Struct, frozen=True):
    """The stream to a worker ended."""

    node_id: str


class PeerMessage(Struct, frozen=True):
    """A message arrived. `is_response` is True if it came on a stream that this worker opened."""

    node_id: str
    message: replication_pb2.ShardMessage
    is_response: bool


ReplicaEvent = (
    Assigned
    | PrepareEpoch
    | Submit
    | Barrier
    | PeerConnected
    | PeerLost
    | PeerMessage
    | StoreDone
    | StoreFailed
    | Flushed
)


class SendToPeer(Struct, frozen=True):
    """Send a request on this worker's outgoing stream, or a response on the stream that the peer opened."""

    node_id: str
    message: replication_pb2.ShardMessage
    is_response: bool


class Settle(Struct, frozen=True):
    """The result of a Submit or Barrier: the applied sequence number, or an error."""

    token: int
    sequence: int = 0
    error: CoordinatorError | None = None


class Progress(enum.Enum):
    """How far a replica has carried out its assignment. The values match ReplicaProgress in session.proto."""

    ACCEPTED = 1
    SERVING = 2
    HANDED_OFF = 3
    LOST = 4


class ReportReplica(Struct, frozen=True):
    """Send a report to the leader. Only a primary sets `caught_up` and `lagging`."""

    epoch: int
    progress: Progress
    caught_up: tuple[str, ...] = ()
    """Joining replicas that have all committed data. The primary already requires their acks and leases."""
    lagging: tuple[str, ...] = ()
    """Lagging in-sync replicas to remove, and stalled joining ones. Includes this worker if it caused the stall."""
    reason: str = ""
    is_unconfirmed: bool = False
    """The store may have been rolled back: no other replica has confirmed it since this process started."""
    fork: Fork | None = None
    """The log position at which this replica resumed as primary after a restart; None once the masters record it."""
    unacknowledged: Fork | None = None
    """The log position at which the primary stopped acknowledging writes because too few replicas were in sync.

    None while enough are in sync. The masters store it as `Shard.unacknowledged`.
    """


ReplicaAction = StoreOperation | SendToPeer | Settle | ReportReplica


class ReplicaStep(Struct, frozen=True):
    """Actions to perform in order, and the latest time at which to call `on_advance`."""

    actions: tuple[ReplicaAction, ...] = ()
    next_wake: Monotonic | None = None


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """Timeouts and limits of the replication protocol."""

    replica_lease_s: float = 1.5
    heartbeat_s: float = 0.4
    """Maximum interval between messages from a primary to each replica."""
    lag_timeout_s: float = 1.0
    """An in-sync replica is reported as lagging if an ack takes longer than this."""
    open_timeout_s: float = 8.0
    """Replaces `lag_timeout_s` for a replica that keeps reporting that its store is opening. It is below the clients'
    timeout of 10 s."""
    stall_s: float = 20.0
    """A joining replica is reported as stalled if it owes a response and makes no progress for this long."""
    probe_s: float = 0.1
    """Interval for resending an unanswered probe, the primary's request for a secondary's log position."""
    handoff_wait_s: float = 0.5
    """Timeout for each handoff step: preparing, draining writes, and awaiting the successor's ack."""

    @property
    def tick_s(self) -> float:
        """Maximum interval between a primary's steps or lease renewals. A much longer gap indicates a local pause."""
        return min(self.heartbeat_s, self.lag_timeout_s / 4)


class Transport(Protocol):
    """Ordered message streams to other workers. transport.py implements them on the worker-to-worker connections."""

    def follow(self, peers: Mapping[str, str]) -> None:
        """Keep streams open to `peers`, given as addresses by ID."""

    def open_peers(self) -> Sequence[str]:
        """Return the peers with a connected outgoing stream."""

    def send(self, node_id: str, message: replication_pb2.ShardMessage, *, is_response: bool) -> None:
        """Send a request on the outgoing stream or a response on the incoming one. Drops it if disconnected."""
