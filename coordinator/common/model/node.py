"""The replicated record of a worker, which the code also calls a node. An *incarnation* is one process of a worker."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from coordinator.common.model.clock import UNSET_MS, WallMs


class NodeState(enum.Enum):
    """The lifecycle state of a worker. Values match types.proto."""

    JOINING = 1
    ACTIVE = 2
    DRAINING = 3
    DOWN = 4
    LEFT = 5


@dataclass(frozen=True, slots=True)
class Node:
    """One worker. Fields as in `Node` of types.proto."""

    id: str
    zone: str = ""
    weight: float = 1.0
    grpc_address: str = ""
    http_address: str = ""
    version: str = ""
    incarnation: str = ""
    state: NodeState = NodeState.JOINING
    drain_requested: bool = False
    suspect_since_ms: WallMs = UNSET_MS
    state_since_ms: WallMs = UNSET_MS
    registered_ms: WallMs = UNSET_MS
    labels: tuple[tuple[str, str], ...] = ()
    """Sorted pairs of name and value."""
    configured_weight: float = 1.0
    """The last weight from the worker's configuration. A change to it overwrites a `weight` set by an operator."""
    min_in_sync: int = 0
    """The worker acknowledges no write of a shard with fewer in-sync replicas; 0 if unknown."""
    is_stateless: bool = False
    """The worker only runs tasks."""
    stopped_ms: WallMs = UNSET_MS
    """When it last stopped cleanly, unless it has failed since."""
    slow_reason: str = ""
    """Why it is out of the in-sync sets for being much slower than its peers; empty if it is not."""
    slow_since_ms: WallMs = UNSET_MS
    """When it was last taken out for that."""
    slow_count: int = 0
    """How often that has happened in a row."""
    first_worker: str = ""
    """The id of its machine's first worker; empty if it is that one. Invariant: it never changes."""
    is_new: bool = False
    """Whether it has never been admitted."""
    is_stopping: bool = False
    """Whether its process has begun a planned stop. It serves its shards until the end, but takes no cron launch."""

    @property
    def machine(self) -> str:
        """The name of its machine. Copies and failures are counted by this."""
        return self.first_worker or self.id

    @property
    def awaits_first_admission(self) -> bool:
        """Whether it is joining, and is not a member that returns after a restart or an expired session."""
        return self.state is NodeState.JOINING and self.is_new

    @property
    def is_suspect(self) -> bool:
        """Whether the leader has marked it as unresponsive."""
        return self.suspect_since_ms != UNSET_MS

    @property
    def is_slow(self) -> bool:
        """Whether the leader has marked it as much slower than its peers. The mark does not count while it is down."""
        return bool(self.slow_reason) and self.state is not NodeState.DOWN

    @property
    def may_run_jobs(self) -> bool:
        """True when cron jobs may be placed on it. A slow worker keeps them, since it may be the only one that fits."""
        return self._is_active_shard_worker and not self.is_stopping

    @property
    def may_receive(self) -> bool:
        """True when new shards may be placed on it."""
        return self._is_active_shard_worker and not self.is_slow

    @property
    def _is_active_shard_worker(self) -> bool:
        return self.state is NodeState.ACTIVE and not self.is_suspect and not self.is_stateless

    @property
    def is_serving(self) -> bool:
        """Whether it is admitted and not suspect."""
        return self.state in (NodeState.ACTIVE, NodeState.DRAINING) and not self.is_suspect

    def has_labels(self, required: tuple[tuple[str, str], ...]) -> bool:
        """True when it has every one of these labels."""
        return set(required) <= set(self.labels)


def machines_of(nodes: Mapping[str, Node], worker_ids: Iterable[str]) -> set[str]:
    """Return the machines of some workers. A removed worker counts as a machine of its own."""
    return {nodes[name].machine if name in nodes else name for name in worker_ids}


def count_copies(nodes: Mapping[str, Node], holders: Iterable[str]) -> int:
    """Return how many copies of a shard these workers have. Two replicas on one machine are one copy."""
    return len(machines_of(nodes, holders))
