"""The replicated state as one immutable value.

Each change creates a new `State` that shares structure with the old one (persistent_map.py). A failed command
therefore cannot leave a partial change, and a snapshot can be written while later commands are applied.

Derived fields are not saved in snapshots. Features keep their rows in `tables` (table.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from coordinator.api.v1 import command_pb2
from coordinator.common.model import (
    UNSET_MS,
    AdmittedMaster,
    ClusterSettings,
    LogRecord,
    Members,
    Move,
    Node,
    Shard,
    WallMs,
)
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.shard_index import ShardIndex


@dataclass(frozen=True, slots=True)
class CachedResult:
    """The result of a request, cached to deduplicate retries."""

    request_id: str
    index: int
    at_ms: WallMs
    result: command_pb2.CommandResult
    fingerprint: bytes = b""
    """The fingerprint of the API request that used `request_id`, to detect reuse of the id; empty if unknown."""

    def conflicts_with(self, request: command_pb2.RequestIdentity) -> bool:
        """Return whether this is known to be the result of a different request."""
        return bool(self.fingerprint) and self.fingerprint != request.fingerprint


@dataclass(frozen=True, slots=True)
class State:
    """The replicated state after applying the log entry at `index`."""

    cluster_id: str = ""
    index: int = 0
    time_ms: WallMs = UNSET_MS
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    nodes: Map[str, Node] = field(default_factory=Map)
    shards: Map[int, Shard] = field(default_factory=Map)
    moves: Map[int, Move] = field(default_factory=Map)
    """Moves in progress, by id."""
    ended_moves: Map[int, Move] = field(default_factory=Map)
    """The latest moves that ended, by id; bounded."""
    masters: Map[str, AdmittedMaster] = field(default_factory=Map)
    """Masters whose disk was admitted after bootstrap, by id."""
    members: Members = ()
    """The cluster's masters. Empty before the first membership change, which means that all configured ones vote."""
    events: Map[int, LogRecord] = field(default_factory=Map)
    """The event log by sequence number; bounded, without gaps."""
    results: Map[str, CachedResult] = field(default_factory=Map)
    """Cached results by request id; bounded by count and age (machine.py)."""
    result_order: Map[int, str] = field(default_factory=Map)
    """The keys of `results` by insertion position, so that the oldest result can be evicted first.

    Positions have no gaps, and the last is `next_result_position - 1`.
    """
    next_result_position: int = 1
    next_shard_id: int = 1
    next_move_id: int = 1
    next_event_sequence: int = 1
    move_of_shard: Map[int, int] = field(default_factory=Map)
    """Id of the move in progress, by shard id. Derived from `moves`, so not saved in snapshots."""
    shard_index: ShardIndex = field(default_factory=Map)
    """Ids of the shards that refer to each worker, by worker id. Derived from `shards`, so not saved in snapshots."""
    lossy_recoveries: int = 0
    """How often a shard has been recovered in a way that may have undone acknowledged writes."""
    cluster_version: int = 1
    """The cluster's feature level: commands introduced up to it are enabled. Invariant: it never decreases."""
    tables: Map[str, Map[Any, Any]] = field(default_factory=Map)
    """Feature tables and indexes by name. Invariant: empty ones are absent, so equal contents compare equal."""


@dataclass(frozen=True, slots=True)
class NodeChanged:
    """A worker was created (`before` is None), updated, or deleted (`after` is None)."""

    before: Node | None
    after: Node | None


@dataclass(frozen=True, slots=True)
class ShardChanged:
    """A shard was created, updated or deleted."""

    before: Shard | None
    after: Shard | None


@dataclass(frozen=True, slots=True)
class MoveChanged:
    """A move started, advanced, or ended (`after.has_ended`)."""

    before: Move | None
    after: Move


@dataclass(frozen=True, slots=True)
class SettingsChanged:
    """The settings were replaced."""

    before: ClusterSettings
    after: ClusterSettings


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """A master was added, removed, promoted or demoted."""


@dataclass(frozen=True, slots=True)
class RowChanged[Row]:
    """A row of a feature table was created (`before` is None), updated, or deleted (`after` is None)."""

    before: Row | None
    after: Row | None


Change = NodeChanged | ShardChanged | MoveChanged | RowChanged[Any] | SettingsChanged | MembersChanged
"""A command's effect on one object."""


@dataclass(frozen=True, slots=True)
class Transition:
    """The outcome of applying one log entry."""

    state: State
    result: command_pb2.CommandResult
    changes: tuple[Change, ...] = ()
    records: tuple[LogRecord, ...] = ()
    """The events that the log entry appended to the event log."""
