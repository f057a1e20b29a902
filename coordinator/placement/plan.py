"""What the planner answers: moves with their reasons, refusals, and what the moves do to the loads; and the budgets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from coordinator.config.settings import PlacementSettings
from coordinator.machine.state import State
from coordinator.model import Move, MoveKind, WallMs

SHARDS_NAMED_MAX = 5

MayStart = Callable[["PlannedMove"], bool]


@dataclass(frozen=True, slots=True)
class Without:
    """Workers and shards that a plan has to do without, by what a leader saw lately."""

    crowded: frozenset[str] = frozenset()
    """Workers to whom balance gives nothing, for want of memory or because they cannot write."""
    avoided: frozenset[str] = frozenset()
    """Workers that took nothing of their last copy: they get no other one."""
    shunned: frozenset[str] = frozenset()
    """Workers whose disks took no writes: a repair goes to them where nobody else can take the copy."""
    unreadable: frozenset[int] = frozenset()
    """Shards whose primaries could not read them for their last copy: they get no other one."""


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """A move that the planner would start. Fields as in cluster.proto, the epoch as in `StartMove` of command.proto."""

    shard_id: int
    source: str
    target: str
    kind: MoveKind
    reason: str
    expected_epoch: int
    within_budget: bool = False
    key_share: float = 0.0
    """Share of the key space that the shard holds, above 0, at most 1."""
    sender: str = ""
    """Worker that the copy comes out of; empty when nothing is copied."""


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
    """The whole way from here to a good placement, in the order in which the moves would start."""

    moves: tuple[PlannedMove, ...] = ()
    refusals: tuple[str, ...] = ()
    """What would be desirable and is not possible now; one sentence each."""
    loads: tuple[LoadChange, ...] = ()
    """Sorted by worker."""
    peak_to_average_before: float = 0.0
    peak_to_average_after: float = 0.0
    key_share_moved: float = 0.0
    """Share of the key space that the plan copies."""
    wake_ms: WallMs | None = None
    """When waiting alone (a hold, a dwell) may change the plan; None when nothing waits."""

    @property
    def startable(self) -> tuple[PlannedMove, ...]:
        """The moves that the budgets let start now."""
        return tuple(move for move in self.moves if move.within_budget)


class DrainCheck(NamedTuple):
    """Is it safe to remove a worker? Fields as in `DrainNodeResponse` of cluster.proto."""

    safe: bool
    problems: tuple[str, ...] = ()
    moves: tuple[PlannedMove, ...] = ()


class Refusals:
    """Collects refusals; shards that are refused for the same reason share one sentence."""

    def __init__(self) -> None:
        self._shards: dict[tuple[str, str, str], list[int]] = {}
        self._sentences: list[tuple[str, str]] = []

    def shard(self, shard_id: int, what: str, why: str, node_id: str = "") -> None:
        """`what` has a verb for one shard, "needs|need 1 more replica"; `node_id` is the worker that it is about."""
        self._shards.setdefault((what, why, node_id), []).append(shard_id)

    def sentence(self, text: str, node_id: str = "") -> None:
        """A refusal that is about no single shard."""
        self._sentences.append((text, node_id))

    def about(self, node_id: str) -> tuple[str, ...]:
        """The refusals about one worker."""
        return tuple(text for text, about in self._all() if about == node_id)

    def texts(self) -> tuple[str, ...]:
        """All of them, in the order in which they came up."""
        return tuple(text for text, _ in self._all())

    def _all(self) -> list[tuple[str, str]]:
        grouped = []
        for (what, why, node_id), shard_ids in self._shards.items():
            words = [word.partition("|") for word in what.split(" ")]
            one = len(shard_ids) == 1
            verb = " ".join(first if one or not bar else last for first, bar, last in words)
            grouped.append((f"{name_shards(shard_ids)} {verb}: {why}", node_id))
        return grouped + self._sentences


def name_shards(shard_ids: Sequence[int]) -> str:
    """ "shard 7", "shards 1, 2 and 9", "120 shards (1, 2, 3, 4, 5, ...)"."""
    if len(shard_ids) == 1:
        return f"shard {shard_ids[0]}"
    if len(shard_ids) <= SHARDS_NAMED_MAX:
        return f"shards {', '.join(map(str, shard_ids[:-1]))} and {shard_ids[-1]}"
    return f"{len(shard_ids)} shards ({', '.join(map(str, shard_ids[:SHARDS_NAMED_MAX]))}, ...)"


@dataclass(slots=True)
class _Running:
    """Moves in the cluster, and how many of them copy into a worker and out of one."""

    moves: int = 0
    into: Counter[str] = field(default_factory=Counter)
    out_of: Counter[str] = field(default_factory=Counter)

    def count(self, target: str, sender: str) -> None:
        """One more; without a sender nothing is copied."""
        self.moves += 1
        if sender:
            self.into[target] += 1
            self.out_of[sender] += 1


def sender_of(state: State, move: Move) -> str:
    """The worker that a running move copies a shard out of; empty when it copies nothing."""
    shard = state.shards.get(move.shard_id)
    is_copied = move.kind not in (MoveKind.TRANSFER, MoveKind.SURPLUS) and not move.kind.is_reshape
    return (move.source or shard.primary) if shard is not None and is_copied else ""


class _Budget:
    """What may start beside the moves that run already.

    Copies count against the worker that receives and the one that sends (the primary, for a repair);
    handing a role over or dropping a copy moves no data and counts only in the cluster.
    Repairs count only beside each other: a shard with one copy left does not wait for the end of others' long copies.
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
        self._count(move.kind, move.target, sender_of(state, move))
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
        if move.sender and running.into[move.target] >= settings.moves_in_max:
            return False
        if move.sender and running.out_of[move.sender] >= settings.moves_out_max:
            return False
        is_balance = move.kind is MoveKind.BALANCE
        # One move may always run, or a cluster of a few large shards could never be balanced.
        if is_balance and self._share and self._share + move.key_share > settings.moving_fraction_max:
            return False
        if self._may_start is not None and not self._may_start(move):
            return False
        self._share += move.key_share if is_balance else 0.0
        self._count(move.kind, move.target, move.sender)
        return True


def within_budgets(
    moves: Sequence[PlannedMove], state: State, settings: PlacementSettings, may_start: MayStart | None = None
) -> tuple[PlannedMove, ...]:
    """The moves in their order, each marked with whether it may start now.

    `may_start` is asked last, of those that the budgets admit; what it holds back takes nothing of them.
    """
    budget = _Budget(state, settings, may_start)
    return tuple(
        move if move.within_budget is is_admitted else replace(move, within_budget=is_admitted)
        for move, is_admitted in ((move, budget.admit(move)) for move in moves)
    )
