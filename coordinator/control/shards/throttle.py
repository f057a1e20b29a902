"""Moves give way to users: soft state of one leader, made of what the workers' heartbeats say.

A move costs its workers processor time and disk beside what users ask of them. Where there is enough of both nobody
notices. Where there is not, writes queue up behind the moves and run into their deadlines, and the moves themselves get
slower with every one that starts beside them. So the moves feel their way, as TCP does (Jacobson 1988): a worker whose
users write begins with `ROOM_FIRST` of them, and with each heartbeat that tells of fast writes it has room for twice as
many, up to the budgets; with each that tells of writes that take longer than `throttle_latency_ms` on average, for half
as
many. Where that leaves one at a time, it rests before each that no operator waits for: a cluster that has too little of
everything must still be able to fill the workers that it got for help.

Repairs do not wait: a shard that has lost a copy is in more danger than its users are in haste.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from coordinator.config.settings import PlacementSettings
from coordinator.machine.state import State
from coordinator.model import Monotonic, MoveKind
from coordinator.placement.plan import PlannedMove, copy_sender

ROOM_FIRST = 2
REST_S = 2.0
LOOK_S = 0.5
"""How soon to look again at moves that were held back."""
FORGET_S = 10.0
"""Who has taken part in no move for so long begins anew."""
TOLD_S = 5.0
"""How long people are told of a move that was held back."""


class MoveThrottle:
    """The book of one leader."""

    def __init__(self, settings: PlacementSettings) -> None:
        self._yield_ms = settings.throttle_latency_ms
        self._room_max = settings.moves_in_max + settings.moves_out_max
        self._slow: dict[str, float] = {}
        """How long writes take there, in milliseconds."""
        self._held_back_at: dict[str, Monotonic] = {}
        """When a slow worker last kept a move from starting."""
        self._rooms: dict[str, int] = {}
        """How many moves a worker may take part in; one that has not been heard has `ROOM_FIRST`."""
        self._moving_at: dict[str, Monotonic] = {}
        """When one of them was last seen to take part in a move."""

    def take(self, now: Monotonic, node_id: str, write_ms: float) -> None:
        """How long writes take at a worker, by its heartbeat; 0 where there are none."""
        self._slow.pop(node_id, None)
        idle_s = now - self._moving_at.get(node_id, now - FORGET_S)
        if not write_ms:
            self._rooms[node_id] = self._room_max
        elif write_ms > self._yield_ms:
            self._slow[node_id] = write_ms
            self._rooms[node_id] = max(1, self.room(node_id) // 2)
        elif idle_s >= FORGET_S:
            self._rooms[node_id] = ROOM_FIRST
        elif idle_s <= 2 * LOOK_S:
            self._rooms[node_id] = min(2 * self.room(node_id), self._room_max)

    def room(self, node_id: str) -> int:
        """How many moves the worker may take part in."""
        return self._rooms.get(node_id, ROOM_FIRST)

    def turn(self, now: Monotonic, state: State) -> Turn:
        """What may start now, beside the moves that run."""
        for gone in self._rooms.keys() - state.nodes.keys():
            self._slow.pop(gone, None)
            self._held_back_at.pop(gone, None)
            self._moving_at.pop(gone, None)
            del self._rooms[gone]
        return Turn(self, now, state, is_bound=bool(self._yield_ms))

    def note_moving(self, now: Monotonic, node_id: str) -> None:
        """The worker takes part in a move."""
        self._moving_at[node_id] = now

    def note_held_back(self, now: Monotonic, names: Iterable[str]) -> None:
        """A move of these two workers was to start and may not yet."""
        self._held_back_at.update((name, now) for name in names if name in self._slow)

    def problems(self, now: Monotonic) -> tuple[str, ...]:
        """A sentence for each worker whose slow writes hold moves up."""
        return tuple(
            f"writes of users take {self._slow[name]:.0f} ms at {name}, more than [placement] throttle_latency_ms "
            f"({self._yield_ms:g}), so few of its shards move at once; if that lasts, add workers"
            for name, at in sorted(self._held_back_at.items())
            if name in self._slow and now < at + TOLD_S
        )

    def rests(self, now: Monotonic, node_id: str) -> bool:
        """True for a worker that is slow with one move at a time, and has just been part of one."""
        is_slow = node_id in self._slow and self.room(node_id) == 1
        return is_slow and now < self._moving_at.get(node_id, now - REST_S) + REST_S


class Turn:
    """One look at what may start. What copies nothing, as the handing over of a role, always may: it relieves."""

    def __init__(self, throttle: MoveThrottle, now: Monotonic, state: State, *, is_bound: bool) -> None:
        self._throttle = throttle
        self._now = now
        self._state = state
        self._is_bound = is_bound
        self._running: Counter[str] = Counter()
        self.has_held_back = False
        """True when something was to start and may not yet."""
        for move in state.moves.values():
            if not move.has_ended and copy_sender(state, move):
                self._count(move.target, state.shards[move.shard_id].primary)

    def _count(self, *names: str) -> None:
        self._running.update(names)
        for name in names:
            self._throttle.note_moving(self._now, name)

    def may_start(self, move: PlannedMove) -> bool:
        """Whether a move may start; it counts as started then."""
        if not move.sender or not self._is_bound:
            return True
        # Whichever copy leaves, the new one is made of the primary's.
        shard = self._state.shards.get(move.shard_id)
        sender = (shard.primary if shard is not None else "") or move.sender
        throttle, names = self._throttle, (move.target, sender)
        may_rest = move.kind is not MoveKind.DRAIN  # Somebody waits for the end of that.
        if move.kind is not MoveKind.REPAIR and any(
            self._running[name] >= throttle.room(name) or (may_rest and throttle.rests(self._now, name))
            for name in names
        ):
            self.has_held_back = True
            throttle.note_held_back(self._now, names)
            return False
        self._count(*names)
        return True
