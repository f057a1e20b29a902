"""Resources shared by all shards of a worker: the commit loop, callbacks, statistics and the copy throttle."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Clock, Monotonic
from coordinator.common.runtime.token_bucket import TokenBucket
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
    copy_rate: TokenBucket = field(default_factory=lambda: TokenBucket(burst=0))
    scrub_stats: ScrubStats = field(default_factory=ScrubStats)
    handoffs: HandoffTimes = field(default_factory=HandoffTimes)

    def record_state(self, shard_id: int, state: str, *, is_corrupt: bool) -> None:
        """Record a shard state change and notify waiters."""
        if state in ("following", "serving") and not is_corrupt:
            self.scrub_stats.record_intact(shard_id)
        self.handoffs.note(self.clock.monotonic(), shard_id, state)
        self.on_changed()
