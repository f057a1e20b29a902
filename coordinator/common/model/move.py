"""A migration of one replica of one shard: a resumable state machine in the replicated state.

    kind                      phases
    REPAIR (no source)        COPYING -> DONE
    DRAIN, ZONE, BALANCE      COPYING -> [HANDOFF, when the source is primary] -> REMOVING -> DONE
    TRANSFER (role only)      HANDOFF -> DONE
    SURPLUS (no target)       REMOVING -> DONE
    SPLIT, MERGE (neither)    HANDOFF -> DONE
    any, before REMOVING      -> ABORTED: rolled back
    REMOVING, target lost     -> ABORTED: the source keeps its copy

Planned transitions are in coordinator/core/machine/moves.py. Those caused by failures are in failover.py.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from coordinator.common.model.clock import UNSET_MS, WallMs

MERGE_REASON_V1 = "preparing to merge with shard"
"""Marks a move that prepares a merge, if it was stored at cluster version 1. Do not reword it."""


class MoveKind(enum.Enum):
    """Why a move was started, the most urgent first; the value is the number in types.proto."""

    REPAIR = 1
    DRAIN = 2
    ZONE = 3
    BALANCE = 4
    TRANSFER = 5
    SURPLUS = 6
    SPLIT = 7
    MERGE = 8

    @property
    def is_split_or_merge(self) -> bool:
        """Whether the move changes key ranges in place instead of changing a replica set."""
        return self in (MoveKind.SPLIT, MoveKind.MERGE)


class MovePhase(enum.Enum):
    """The phase of a move. Values match types.proto."""

    COPYING = 1
    HANDOFF = 2
    REMOVING = 3
    DONE = 4
    ABORTED = 5


@dataclass(frozen=True, slots=True)
class Move:
    """One move. Fields as in `Move` of types.proto."""

    id: int
    shard_id: int
    source: str
    target: str
    kind: MoveKind
    phase: MovePhase
    reason: str = ""
    cause: str = ""
    started_ms: WallMs = UNSET_MS
    phase_since_ms: WallMs = UNSET_MS
    outcome: str = ""
    at: int = 0
    """SPLIT: first key hash of the upper half."""
    other_shard_id: int = 0
    """MERGE: the upper shard."""
    created_shard_ids: tuple[int, ...] = ()
    """SPLIT and MERGE: the resulting shards, in key order."""
    prepares_merge: bool = False
    """Stored from cluster version 2 on. Read `serves_split_or_merge` instead."""

    @property
    def serves_split_or_merge(self) -> bool:
        """Whether this is a split, a merge, or a move that brings two shards together for a merge."""
        is_marked_by_version_1 = self.reason.startswith(MERGE_REASON_V1)
        return self.kind.is_split_or_merge or self.prepares_merge or is_marked_by_version_1

    @property
    def shard_ids(self) -> tuple[int, ...]:
        """The shards that the move locks, in key order."""
        return (self.shard_id, self.other_shard_id) if self.other_shard_id else (self.shard_id,)

    @property
    def has_ended(self) -> bool:
        """Whether the move is in a terminal phase."""
        return self.phase in (MovePhase.DONE, MovePhase.ABORTED)
