"""Throttle moves when they slow down user writes. This is soft state derived from heartbeats.

Moves compete with user requests for CPU and disk. On a saturated worker, writes time out and each additional move slows
the others. Each worker therefore has a window of concurrent moves, like TCP's congestion window (Jacobson 1988). A
worker with write traffic starts at `WINDOW_INITIAL`. Each heartbeat doubles the window, up to the configured limits, or
halves it if the mean write latency exceeds `LATENCY_MS_MAX`.

At a window of one, moves other than drains are also separated by a cooldown. They never stop entirely, because an
overloaded cluster must be able to shift load to new workers.

Repairs are never throttled: redundancy matters more than latency.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import PlannedMove, copy_sender

LATENCY_MS_MAX = 250.0
WINDOW_INITIAL = 2
COOLDOWN_S = 2.0
RECHECK_S = 0.5
"""Retry interval for throttled moves."""
IDLE_RESET_S = 10.0
"""Seconds without a move after which a worker with write traffic is limited to `WINDOW_INITIAL` moves again."""
WARNING_S = 5.0
"""How long the status shows a warning after a move was throttled."""


class MoveThrottle:
    """Tracks each worker's limit of concurrent shard moves (its *window*), which adapts to its write latency."""

    def __init__(self, settings: PlacementSettings) -> None:
        self._window_max = 2 * settings.worker_moves_max
        self._slow: dict[str, float] = {}
        """Write latency of each slow worker, in milliseconds."""
        self._throttled_at: dict[str, Monotonic] = {}
        """When a slow worker last kept a move from starting."""
        self._windows: dict[str, int] = {}
        """The limit of concurrent moves, by worker id. `WINDOW_INITIAL` applies before a worker's first heartbeat."""
        self._moving_at: dict[str, Monotonic] = {}
        """When each worker was last seen in a move."""

    def take(self, now: Monotonic, node_id: str, write_ms: float) -> None:
        """Adjust a worker's limit of concurrent moves to its mean write latency, which is 0 if it had no writes."""
        self._slow.pop(node_id, None)
        idle_s = now - self._moving_at.get(node_id, now - IDLE_RESET_S)
        if not write_ms:
            self._windows[node_id] = self._window_max
        elif write_ms > LATENCY_MS_MAX:
            self._slow[node_id] = write_ms
            self._windows[node_id] = max(1, self.window(node_id) // 2)
        elif idle_s >= IDLE_RESET_S:
            self._windows[node_id] = WINDOW_INITIAL
        elif idle_s <= 2 * RECHECK_S:
            self._windows[node_id] = min(2 * self.window(node_id), self._window_max)

    def window(self, node_id: str) -> int:
        """Return the worker's limit of concurrent moves."""
        return self._windows.get(node_id, WINDOW_INITIAL)

    def begin_round(self, now: Monotonic, state: State) -> AdmissionRound:
        """Begin a round of admission decisions, counting the moves already running."""
        for gone in self._windows.keys() - state.nodes.keys():
            self._slow.pop(gone, None)
            self._throttled_at.pop(gone, None)
            self._moving_at.pop(gone, None)
            del self._windows[gone]
        return AdmissionRound(self, now, state)

    def note_moving(self, now: Monotonic, node_id: str) -> None:
        """Record that the worker is involved in a move."""
        self._moving_at[node_id] = now

    def note_throttled(self, now: Monotonic, names: Iterable[str]) -> None:
        """Record that a move between these workers was throttled."""
        self._throttled_at.update((name, now) for name in names if name in self._slow)

    def problems(self, now: Monotonic) -> tuple[str, ...]:
        """Return a warning for each worker whose write latency is throttling moves."""
        return tuple(
            f"moves on {name} are throttled: writes take {self._slow[name]:.0f} ms, more than {LATENCY_MS_MAX:g} ms; "
            "add workers if this persists"
            for name, at in sorted(self._throttled_at.items())
            if name in self._slow and now < at + WARNING_S
        )

    def is_cooling_down(self, now: Monotonic, node_id: str) -> bool:
        """Return whether a worker has slow writes, is limited to one move, and was in a move within `COOLDOWN_S`."""
        is_slow = node_id in self._slow and self.window(node_id) == 1
        return is_slow and now < self._moving_at.get(node_id, now - COOLDOWN_S) + COOLDOWN_S


class AdmissionRound:
    """Decides, in one pass over the planned moves, which of them fit the workers' limits of concurrent moves.

    Moves that copy nothing, such as primary transfers, are always admitted.
    """

    def __init__(self, throttle: MoveThrottle, now: Monotonic, state: State) -> None:
        self._throttle = throttle
        self._now = now
        self._state = state
        self._running: Counter[str] = Counter()
        self.has_throttled = False
        """True if any move was throttled in this round."""
        for move in state.moves.values():
            if not move.has_ended and copy_sender(state, move):
                self._count(move.target, state.shards[move.shard_id].primary)

    def _count(self, *names: str) -> None:
        self._running.update(names)
        for name in names:
            self._throttle.note_moving(self._now, name)

    def may_start(self, move: PlannedMove) -> bool:
        """Return whether a move may start, and if so count it as running."""
        if not move.sender:
            return True
        # The primary sends the data, whichever replica is leaving.
        shard = self._state.shards.get(move.shard_id)
        sender = (shard.primary if shard is not None else "") or move.sender
        throttle, names = self._throttle, (move.target, sender)
        has_cooldown = move.kind is not MoveKind.DRAIN  # An operator is waiting for a drain.
        if move.kind is not MoveKind.REPAIR and any(
            self._running[name] >= throttle.window(name) or (has_cooldown and throttle.is_cooling_down(self._now, name))
            for name in names
        ):
            self.has_throttled = True
            throttle.note_throttled(self._now, names)
            return False
        self._count(*names)
        return True
