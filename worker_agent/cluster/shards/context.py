"""Resources shared by all shards of a worker: the commit loop, callbacks, statistics and the copy throttle."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Clock, Monotonic
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import ReplicaSettings
from worker_agent.cluster.shards.handoff_times import HandoffTimes
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.state.interface import HostedShard, NodeAddress
from worker_agent.cluster.storage.commit_loop import CommitLoop
from worker_agent.cluster.storage.store import StoreSettings

HEARTBEATS_PER_LEASE = 2
"""Heartbeats per replica lease period. With two, an ack can be half a lease late before reads have to wait."""


def replica_settings(config: ClusterConfig) -> ReplicaSettings:
    """Derive the replication settings from the cluster configuration."""
    return ReplicaSettings(
        replica_lease_s=config.state.replica_lease_s,
        heartbeat_s=config.state.replica_lease_s / HEARTBEATS_PER_LEASE,
        lag_timeout_s=config.state.lag_timeout_s,
        stall_s=config.moves.copy_stall_s,
    )


class CopyRate:
    """A token bucket for outgoing shard copies, with a burst of one second.

    A sender reserves an offset and polls at least every POLL_INTERVAL_S, so rate changes also apply to waiting senders.
    Invariant: allowed <= reserved + one second of bytes.
    """

    POLL_INTERVAL_S = 0.5

    def __init__(self) -> None:
        self._bytes_per_s = 0
        self._reserved = 0
        self._allowed = 0.0
        """Total bytes allowed up to time `_at`."""
        self._at = 0.0

    def set(self, now_s: float, bytes_per_s: int) -> None:
        """Set the rate; 0 means unlimited."""
        self._advance(now_s)
        self._bytes_per_s = bytes_per_s

    def _advance(self, now_s: float) -> None:
        allowed = self._allowed + self._bytes_per_s * max(0.0, now_s - self._at)
        self._allowed = min(allowed, self._reserved + self._bytes_per_s) if self._bytes_per_s else self._reserved
        self._at = now_s

    def reserve(self, now_s: float, size: int) -> int:
        """Reserve `size` bytes and return the offset to pass to `delay_s`."""
        self._advance(now_s)
        offset, self._reserved = self._reserved, self._reserved + size
        return offset

    def refund(self, size: int) -> None:
        """Return unused reserved bytes to later senders. A negative size charges for an overrun."""
        self._allowed += size

    def delay_s(self, now_s: float, offset: int) -> float:
        """Return how long to wait before polling again, or 0 if the reservation may be sent now."""
        if not self._bytes_per_s:
            return 0.0
        self._advance(now_s)
        return min(max(0.0, offset - self._allowed) / self._bytes_per_s, self.POLL_INTERVAL_S)


@dataclass(slots=True)
class ShardContext:
    """The dependencies that the host passes to each shard."""

    node_id: str
    commits: CommitLoop
    clock: Clock
    store_settings: StoreSettings
    replica_settings: ReplicaSettings
    has_session_lease: Callable[[Monotonic], bool]
    report: Callable[[session_pb2.ReplicaReport], None]
    send: Callable[[str, replication_pb2.ShardMessage, bool], None]
    connected_peers: Callable[[], Sequence[str]]
    endpoint: Callable[[str], NodeAddress]
    on_changed: Callable[[], None]
    changed: Callable[[], Awaitable[None]]
    """Waits for the next change of any shard."""
    on_serving: Callable[[HostedShard, bool], None]
    """Called synchronously and in order when a shard starts or stops serving."""
    idle: IdleShards
    on_repaired: Callable[[HostedShard], None] = lambda shard: None
    """Called when corrupt rows or index entries of a shard's only in-sync replica have become readable again."""
    slowdown: Callable[[], float] = lambda: 1
    """Returns the factor, at least 1, by which to lengthen timeouts while this worker is short of CPU."""
    is_crowded: bool = False
    """The worker has so many shards that newly opened stores must save memory."""
    copy_rate: CopyRate = field(default_factory=CopyRate)
    scrub_stats: ScrubStats = field(default_factory=ScrubStats)
    handoffs: HandoffTimes = field(default_factory=HandoffTimes)

    def record_state(self, shard_id: int, state: str, *, is_corrupt: bool) -> None:
        """Record a shard state change and notify waiters."""
        if state in ("following", "serving") and not is_corrupt:
            self.scrub_stats.record_intact(shard_id)
        self.handoffs.note(self.clock.monotonic(), shard_id, state)
        self.on_changed()
