"""Pace shard moves, so that users do not notice them. This is soft state derived from heartbeats.

Moves compete with user requests for CPU and disk, and most of their cost is per move, not per byte. Reacting to slow
writes would come too late, because a rebalance of small shards is over within a few heartbeats. A worker with write
traffic therefore takes part in one copy at a time, and then rests `REST_FACTOR` times as long as that copy took.
The later phases of a move are not counted, because they mostly wait for messages.

- A move waits for no rest if either of its workers refuses turns or requests. They need the relief that it brings.
- Drains do not rest, because an operator is waiting.
- Repairs are never throttled: redundancy matters more than latency.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic, Move, MoveKind, MovePhase
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import PlannedMove, copy_sender

REST_FACTOR = 2
"""Short copies then take a third of a worker's time, so the median write meets none."""
REST_S_MAX = 1.0
LATENCY_MS_MAX = 250.0
"""The mean write latency above which the status warns of a worker that throttles moves."""
WARNING_S = 5.0
"""How long the status shows a warning after a move was throttled."""


@dataclass(slots=True)
class _Worker:
    write_ms: float = 0.0
    """Its mean write latency, or 0 if it had no writes."""
    is_overloaded: bool = False
    copying_since: Monotonic | None = None
    rests_until: Monotonic | None = None
    throttled_at: Monotonic | None = None
    """When it last kept a move from starting."""

    def may_copy(self, now: Monotonic, kind: MoveKind, *, brings_relief: bool) -> bool:
        if kind is MoveKind.REPAIR or not self.write_ms:
            return True
        if self.copying_since is not None:
            return False
        if kind is MoveKind.DRAIN or brings_relief:
            return True
        return self.rests_until is None or now >= self.rests_until

    def end_copy(self, now: Monotonic) -> None:
        if self.copying_since is not None:
            rest_s = min(REST_FACTOR * (now - self.copying_since), REST_S_MAX)
            self.rests_until = Monotonic(now + rest_s)
            self.copying_since = None


class MoveThrottle:
    """Decides which moves may start. Call `begin_round` before each pass over the planned moves."""

    def __init__(self) -> None:
        self._workers: dict[str, _Worker] = {}
        self.retry_at: Monotonic | None = None
        """The earliest end of a rest that has kept a move from starting in this round."""

    def take(self, node_id: str, metrics: session_pb2.NodeMetrics) -> None:
        """Note a worker's load, from its heartbeat."""
        worker = self._worker(node_id)
        worker.write_ms = metrics.write_ms
        worker.is_overloaded = metrics.refuses_turns or metrics.rejected_per_s > 0

    def on_copied(self, now: Monotonic, state: State, move: Move) -> None:
        """Start the rests after a move's copy. Waiting for the next round would count that wait as copying."""
        for name in _participants(state, move):
            self._worker(name).end_copy(now)

    def begin_round(self, now: Monotonic, state: State) -> None:
        """Note which workers take part in a copy, and let those rest whose copies have ended."""
        self.retry_at = None
        for gone in self._workers.keys() - state.nodes.keys():
            del self._workers[gone]
        copying: set[str] = set()
        for move in state.moves.values():
            if move.phase is MovePhase.COPYING:
                copying.update(_participants(state, move))
        for name, worker in self._workers.items():
            if name not in copying:
                worker.end_copy(now)
        self._note_copying(now, copying)

    def may_start(self, now: Monotonic, state: State, move: PlannedMove) -> bool:
        """Return whether a move may start, and if so count it as running. One that copies nothing always may."""
        if not move.sender:
            return True
        # The primary sends the data, whichever replica is leaving.
        shard = state.shards.get(move.shard_id)
        sender = shard.primary if shard is not None and shard.primary else move.sender
        names = (move.target, sender)
        workers = [self._worker(name) for name in names]
        brings_relief = any(worker.is_overloaded for worker in workers)
        busy = [worker for worker in workers if not worker.may_copy(now, move.kind, brings_relief=brings_relief)]
        for worker in busy:
            worker.throttled_at = now
            if worker.copying_since is None:
                self.retry_at = earliest(self.retry_at, worker.rests_until)
        if busy:
            return False
        self._note_copying(now, names)
        return True

    def problems(self, now: Monotonic) -> tuple[WorkerProblem, ...]:
        """Return a warning for each worker that throttles moves while its writes are slow."""
        found = []
        for name, worker in sorted(self._workers.items()):
            is_throttling = worker.throttled_at is not None and now < worker.throttled_at + WARNING_S
            if is_throttling and worker.write_ms > LATENCY_MS_MAX:
                text = (
                    f"moves on {name} are throttled: writes take {worker.write_ms:.0f} ms, more than "
                    f"{LATENCY_MS_MAX:g} ms; add workers if this persists"
                )
                found.append(WorkerProblem(code="throttled", worker_ids=(name,), text=text))
        return tuple(found)

    def _worker(self, name: str) -> _Worker:
        if name not in self._workers:
            self._workers[name] = _Worker()
        return self._workers[name]

    def _note_copying(self, now: Monotonic, names: Iterable[str]) -> None:
        for worker in map(self._worker, names):
            if worker.copying_since is None:
                worker.copying_since = now


def _participants(state: State, move: Move) -> tuple[str, ...]:
    """Return the workers that receive and send a move's data, or none if it copies nothing."""
    if not copy_sender(state, move):
        return ()
    return (move.target, state.shards[move.shard_id].primary)
