"""The planner's result types, and the budgets that limit concurrent moves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Move, MoveKind, WallMs
from coordinator.core.machine.state import State

SHARDS_NAMED_MAX = 5

MayStart = Callable[["PlannedMove"], bool]
MOVING_FRACTION_MAX = 0.25
"""Fraction of the key space that rebalancing may move at once."""


@dataclass(frozen=True, slots=True)
class Exclusions:
    """Workers and shards to avoid, based on the leader's recent observations."""

    constrained: frozenset[str] = frozenset()
    """Workers that are short of memory or cannot write. Balancing does not target them."""
    stalled: frozenset[str] = frozenset()
    """Workers whose last incoming copy stalled. They receive no new copy."""
    unwritable: frozenset[str] = frozenset()
    """Workers whose disks rejected writes. Repairs target them only as a last resort."""
    unreadable: frozenset[int] = frozenset()
    """Shards whose primary failed to read them during the last copy. They are not copied."""


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """A proposed move. See cluster.proto for the fields, and `StartMove` in command.proto for the epoch."""

    shard_id: int
    source: str
    target: str
    kind: MoveKind
    reason: str
    expected_epoch: int
    within_budget: bool = False
    key_share: float = 0.0
    """The shard's fraction of the key space, in (0, 1]."""
    sender: str = ""
    """Worker that sends the data; empty if nothing is copied."""

    def to_command(self) -> command_pb2.StartMove:
        """Return the command that starts this move."""
        return command_pb2.StartMove(
            shard_id=self.shard_id,
            source=self.source,
            target=self.target,
            kind=types_pb2.MoveKind.ValueType(self.kind.value),
            reason=self.reason,
            expected_epoch=self.expected_epoch,
        )


@dataclass(frozen=True, slots=True)
class LoadChange:
    """A worker's load before and after the whole plan. Fields as in `LoadChange` of cluster.proto."""

    node_id: str
    fair_share: float
    replicas_before: int
    replicas_after: int
    primaries_before: int
    primaries_after: int


@dataclass(frozen=True, slots=True)
class Plan:
    """All moves needed to reach a balanced placement, in start order."""

    moves: tuple[PlannedMove, ...] = ()
    refusals: tuple[str, ...] = ()
    """One message for each needed change that is not possible now."""
    deferred: tuple[str, ...] = ()
    """The refusals that only wait for a later round of balancing, and need no action."""
    loads: tuple[LoadChange, ...] = ()
    """Each worker's replica and primary counts before and after the plan, sorted by worker id."""
    peak_to_average_before: float = 0.0
    peak_to_average_after: float = 0.0
    key_share_moved: float = 0.0
    """Share of the key space that the plan copies."""
    wake_ms: WallMs | None = None
    """When the next repair delay or move cooldown ends and may change the plan; None if there is none."""

    @property
    def blocked(self) -> list[str]:
        """The refusals that waiting does not resolve."""
        return [refusal for refusal in self.refusals if refusal not in self.deferred]

    def peak_to_average_of(self, rates: Mapping[str, float]) -> float:
        """Return the peak-to-average ratio of `rates`, the traffic by worker id; 0 without traffic.

        Each worker's rate is taken relative to its fair share of replicas, so 1 means that traffic matches the shares.
        """
        shares = {load.node_id: load.fair_share for load in self.loads if load.fair_share}
        total_rate = sum(rates.get(name, 0.0) for name in shares)
        if not total_rate:
            return 0.0
        peak = max(rates.get(name, 0.0) / share for name, share in shares.items())
        return peak * sum(shares.values()) / total_rate


class DrainCheck(NamedTuple):
    """Whether a worker can be removed safely. See `DrainNodeResponse` in cluster.proto."""

    safe: bool
    problems: tuple[str, ...] = ()
    moves: tuple[PlannedMove, ...] = ()


class Refusals:
    """Collects the reasons why moves are not possible, grouping shards that have the same reason."""

    def __init__(self) -> None:
        self._shards: dict[tuple[str, str, str], list[int]] = {}
        self._messages: list[tuple[str, str]] = []
        self.deferred: tuple[str, ...] = ()

    def shard(self, shard_id: int, what: str, why: str, node_id: str = "") -> None:
        """Record a refusal for a shard and, optionally, a worker. `what` gives both verb forms: "needs|need a copy"."""
        self._shards.setdefault((what, why, node_id), []).append(shard_id)

    def add(self, text: str, node_id: str = "") -> None:
        """Record a refusal that is not specific to a shard."""
        self._messages.append((text, node_id))

    def defer(self, text: str) -> None:
        """Record a refusal that a later round of balancing is expected to resolve."""
        self.add(text)
        self.deferred += (text,)

    def about(self, node_id: str) -> tuple[str, ...]:
        """Return the messages that concern one worker."""
        return tuple(text for text, about in self._all() if about == node_id)

    def messages(self) -> tuple[str, ...]:
        """Return all messages in recording order, those about shards first."""
        return tuple(text for text, _ in self._all())

    def _all(self) -> list[tuple[str, str]]:
        grouped = []
        for (what, why, node_id), shard_ids in self._shards.items():
            words = [word.partition("|") for word in what.split(" ")]
            one = len(shard_ids) == 1
            verb = " ".join(first if one or not bar else last for first, bar, last in words)
            grouped.append((f"{format_shards(shard_ids)} {verb}: {why}", node_id))
        return grouped + self._messages


def format_shards(shard_ids: Sequence[int]) -> str:
    """Format ids as "shard 7", "shards 1, 2 and 9" or "120 shards (1, 2, 3, 4, 5, ...)"."""
    if len(shard_ids) == 1:
        return f"shard {shard_ids[0]}"
    if len(shard_ids) <= SHARDS_NAMED_MAX:
        return f"shards {', '.join(map(str, shard_ids[:-1]))} and {shard_ids[-1]}"
    return f"{len(shard_ids)} shards ({', '.join(map(str, shard_ids[:SHARDS_NAMED_MAX]))}, ...)"


@dataclass(slots=True)
class _Running:
    """Move counts for the cluster, and copy counts per target and sender."""

    moves: int = 0
    into: Counter[str] = field(default_factory=Counter)
    out_of: Counter[str] = field(default_factory=Counter)

    def count(self, target: str, sender: str) -> None:
        """Count one move. An empty `sender` means that nothing is copied."""
        self.moves += 1
        if sender:
            self.into[target] += 1
            self.out_of[sender] += 1


def copy_sender(state: State, move: Move) -> str:
    """Return the worker that sends data for a running move, or "" if nothing is copied."""
    shard = state.shards.get(move.shard_id)
    is_copied = move.kind not in (MoveKind.TRANSFER, MoveKind.SURPLUS) and not move.kind.is_split_or_merge
    return (move.source or shard.primary) if shard is not None and is_copied else ""


class _Budget:
    """Admits moves within the concurrency limits.

    A copy counts against its target and its sender (the primary, for a repair). Primary transfers and replica removals
    only count against the cluster limit. Repairs only compete with other repairs, so a shard with one replica left
    never waits for rebalancing.
    """

    def __init__(self, state: State, settings: PlacementSettings, may_start: MayStart | None) -> None:
        self._settings = settings
        self._may_start = may_start
        self._all = _Running()
        self._repairs = _Running()
        self._share = 0.0
        for move in state.moves.values():
            if not move.has_ended:
                self._count_running(state, move)

    def _count_running(self, state: State, move: Move) -> None:
        shard = state.shards.get(move.shard_id)
        self._count(move.kind, move.target, copy_sender(state, move))
        if move.kind is MoveKind.BALANCE and shard is not None:
            self._share += shard.key_share

    def _count(self, kind: MoveKind, target: str, sender: str) -> None:
        self._all.count(target, sender)
        if kind is MoveKind.REPAIR:
            self._repairs.count(target, sender)

    def admit(self, move: PlannedMove) -> bool:
        settings, running = self._settings, self._repairs if move.kind is MoveKind.REPAIR else self._all
        if running.moves >= settings.moves_max:
            return False
        if move.sender and running.into[move.target] >= settings.worker_moves_max:
            return False
        if move.sender and running.out_of[move.sender] >= settings.worker_moves_max:
            return False
        is_balance = move.kind is MoveKind.BALANCE
        # One move may always run, or a cluster of a few large shards could never be balanced.
        if is_balance and self._share and self._share + move.key_share > MOVING_FRACTION_MAX:
            return False
        if self._may_start is not None and not self._may_start(move):
            return False
        self._share += move.key_share if is_balance else 0.0
        self._count(move.kind, move.target, move.sender)
        return True


def within_budgets(
    moves: Sequence[PlannedMove], state: State, settings: PlacementSettings, may_start: MayStart | None = None
) -> tuple[PlannedMove, ...]:
    """Return the moves in the same order, with `within_budget` true for those that fit the concurrency limits.

    `may_start` is only called for moves that fit the budgets. A move that it rejects uses no budget.
    """
    budget = _Budget(state, settings, may_start)
    return tuple(
        move if move.within_budget is is_admitted else replace(move, within_budget=is_admitted)
        for move, is_admitted in ((move, budget.admit(move)) for move in moves)
    )
