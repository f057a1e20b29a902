"""The replicated state as one immutable value.

Every change makes a new `State` that shares all it can with the old one (the maps are hash array mapped tries, from the
library `immutables`), so a refused or failed command cannot leave half a change behind, and a snapshot can be written
from a state while the machine goes on.

Maps have no order that two masters agree on: whoever iterates sorts first. `move_of_shard` is derived from the other
fields and is not part of a snapshot. Features keep their rows in `tables` (table.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from immutables import Map

from coordinator.api.v1 import command_pb2
from coordinator.model import NEVER_MS, AdmittedMaster, ClusterSettings, LogRecord, Move, Node, Shard, WallMs

Row = TypeVar("Row")


@dataclass(frozen=True, slots=True)
class RememberedResult:
    """What a request answered, so that a retry answers the same."""

    request_id: str
    index: int
    at_ms: WallMs
    result: command_pb2.CommandResult


@dataclass(frozen=True, slots=True)
class State:
    """Everything that the masters agree on, after the log entry at `index`."""

    cluster_id: str = ""
    index: int = 0
    time_ms: WallMs = NEVER_MS
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    nodes: Map[str, Node] = field(default_factory=Map)
    shards: Map[int, Shard] = field(default_factory=Map)
    moves: Map[int, Move] = field(default_factory=Map)
    """Moves in progress, by id."""
    ended_moves: Map[int, Move] = field(default_factory=Map)
    """The latest moves that ended, by id; bounded."""
    masters: Map[str, AdmittedMaster] = field(default_factory=Map)
    """Masters whose disk was replaced, by id."""
    events: Map[int, LogRecord] = field(default_factory=Map)
    """The cluster's story by sequence; bounded, without gaps."""
    results: Map[str, RememberedResult] = field(default_factory=Map)
    """Remembered results by request id; bounded by count and age (machine.py)."""
    result_order: Map[int, str] = field(default_factory=Map)
    """Request ids by the order in which they were remembered, without gaps; the last is next_result_position - 1."""
    next_result_position: int = 1
    next_shard_id: int = 1
    next_move_id: int = 1
    next_event_sequence: int = 1
    move_of_shard: Map[int, int] = field(default_factory=Map)
    """Id of the move in progress, by shard id. Derived."""
    cluster_version: int = 1
    """Commands introduced up to this version are enabled. Invariant: it never decreases."""
    tables: Map[str, Map[Any, Any]] = field(default_factory=Map)
    """Feature tables and indexes by name. Invariant: empty ones are absent, so equal contents compare equal."""


@dataclass(frozen=True, slots=True)
class NodeChanged:
    """A worker's record was made (`before` is None), changed, or forgotten (`after` is None)."""

    before: Node | None
    after: Node | None


@dataclass(frozen=True, slots=True)
class ShardChanged:
    """A shard was made, changed, or ended."""

    before: Shard | None
    after: Shard | None


@dataclass(frozen=True, slots=True)
class MoveChanged:
    """A move started, went on, or ended (`after.has_ended`)."""

    before: Move | None
    after: Move


@dataclass(frozen=True, slots=True)
class SettingsChanged:
    """The settings were replaced."""

    before: ClusterSettings
    after: ClusterSettings


@dataclass(frozen=True, slots=True)
class RowChanged(Generic[Row]):
    """A row of a feature table was created (`before` is None), updated, or deleted (`after` is None)."""

    before: Row | None
    after: Row | None


Change = NodeChanged | ShardChanged | MoveChanged | RowChanged[Any] | SettingsChanged
"""What a command did to one thing."""


@dataclass(frozen=True, slots=True)
class Transition:
    """What applying one log entry gave."""

    state: State
    result: command_pb2.CommandResult
    changes: tuple[Change, ...] = ()
    records: tuple[LogRecord, ...] = ()
    """The lines that it added to the story."""
