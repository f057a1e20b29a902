"""The planner's result types, and the budgets that limit concurrent moves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Move, MoveKind, WallMs
from coordinator.common.model.problem import WorkerProblem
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal(WorkerProblem):
    """A needed change that is not possible now."""

    why: str = ""
    """The end of `text` that says what keeps shards from their goal."""
    adds_copy: bool = False
    """Whether the change would give shards a replica that they lack."""
    is_deferred: bool = False
    """Whether it only waits for a later round of balancing, and needs no action."""


@dataclass(frozen=True, slots=True)
class Plan:
    """All moves needed to reach a balanced placement, in start order."""

    moves: tuple[PlannedMove, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    loads: tuple[LoadChange, ...] = ()
    """Each worker's replica and primary counts before and after the plan, sorted by worker id."""
    peak_to_average_before: float = 0.0
    peak_to_average_after: float = 0.0
    key_share_moved: float = 0.0
    """Share of the key space that the plan copies."""
    wake_ms: WallMs | None = None
    """When the next repair delay or move cooldown ends and may change the plan; None if there is none."""

    @property
    def messages(self) -> tuple[str, ...]:
        """The text of each refusal."""
        return tuple(refusal.text for refusal in self.refusals)

    @property
    def deferred(self) -> tuple[str, ...]:
        """The messages of the refusals that only wait for a later round of balancing."""
        return tuple(refusal.text for refusal in self.refusals if refusal.is_deferred)

    @property
    def blocked(self) -> list[Refusal]:
        """The refusals that waiting does not resolve."""
        return [refusal for refusal in self.refusals if not refusal.is_deferred]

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


class Goal(NamedTuple):
    """What the planner wants for a shard."""

    code: Literal["assign", "serve", "repair", "add_copy", "drain", "spread"]
    of_one: str
    """The predicate for one shard, such as "needs 1 more copy"."""
    of_many: str
    leaving: str = ""
    """The worker that is being drained."""


class Obstacle(NamedTuple):
    """What keeps a shard from a goal."""

    code: str
    text: str
    worker_ids: tuple[str, ...] = ()
    """The workers that `text` names."""


class Refusals:
    """Collects the reasons why moves are not possible, grouping shards that have the same reason."""

    def __init__(self) -> None:
        self._shards: dict[tuple[Goal, Obstacle, str], list[int]] = {}
        self._others: list[Refusal] = []

    def shard(self, shard_id: int, goal: Goal, obstacle: Obstacle, node_id: str = "") -> None:
        """Record a refusal for a shard. It keeps the worker `node_id`, if any, from being removed."""
        self._shards.setdefault((goal, obstacle, node_id), []).append(shard_id)

    def add(self, code: str, text: str, worker_ids: tuple[str, ...] = ()) -> None:
        """Record a refusal that is not specific to a shard."""
        self._others.append(Refusal(code=code, worker_ids=worker_ids, text=text))

    def defer(self, text: str) -> None:
        """Record a refusal that a later round of balancing is expected to resolve."""
        self._others.append(Refusal(code="deferred", worker_ids=(), text=text, is_deferred=True))

    def about(self, node_id: str) -> tuple[str, ...]:
        """Return the messages of the refusals that keep one worker from being removed."""
        return tuple(
            _refuse_shards(shard_ids, goal, obstacle).text
            for (goal, obstacle, about), shard_ids in self._shards.items()
            if about == node_id
        )

    def all(self) -> tuple[Refusal, ...]:
        """Return the refusals in recording order, those about shards first."""
        of_shards = [_refuse_shards(ids, goal, obstacle) for (goal, obstacle, _), ids in self._shards.items()]
        return (*of_shards, *self._others)


def _refuse_shards(shard_ids: Sequence[int], goal: Goal, obstacle: Obstacle) -> Refusal:
    predicate = goal.of_one if len(shard_ids) == 1 else goal.of_many
    return Refusal(
        code=f"{goal.code}_{obstacle.code}",
        worker_ids=(goal.leaving, *obstacle.worker_ids) if goal.leaving else obstacle.worker_ids,
        text=f"{format_shards(shard_ids)} {predicate}: {obstacle.text}",
        why=obstacle.text,
        adds_copy=goal.code == "add_copy",
    )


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
