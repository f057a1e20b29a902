"""Admit the resident programs of one instance by memory, queue their starts, and put the least recently used to sleep.

Invariant: the residents that have started never reserve more than the instance's total. Each reserves its whole memory
limit, from its assignment until its processes are gone, and they start in the order of arrival.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from coordinator.common.model import Clock
from worker_agent.common.protocol.requests import Checkpoint
from worker_agent.tasks.executor.processes.process import AttemptProcess
from worker_agent.tasks.executor.turn_calls import TurnCalls
from worker_agent.tasks.quotas.instance import InstanceFull

WARM_S_MIN = 2.0
"""How long a resident must be idle before it can be evicted, since the turn that woke it may be on its way."""
START_S_MAX = 60.0
"""How long a starting resident counts against the limit on concurrent starts, which exists to share the CPUs."""
START_IDLE_S_MAX = 1.0
"""How long a starting resident may use almost no CPU before it stops counting against the limit on starts."""
RECHECK_S = 1.0


@dataclass(eq=False)
class MemoryReservation:
    """The memory reserved for one resident, with the state and callbacks needed to evict it."""

    memory_mb: int
    ask_to_sleep: Callable[[], None]
    ask_to_leave: Callable[[], None] = lambda: None
    """Tells the resident to save a checkpoint and stop. Unlike `ask_to_sleep`, this cannot be refused."""
    idle_s: Callable[[], float] = lambda: 0
    """Returns for how long its program has used almost no CPU time."""
    state: str = "queued"
    """The resident's state: "queued" to start, "starting", "idle", "busy" with a turn, or "stopping"."""
    since_s: float = 0
    """The monotonic time at which `state` was last set."""
    is_evicted: bool = False
    """Whether the resident is stopping, or has been asked to sleep and has not refused."""
    process: AttemptProcess | None = None
    expected: set[object] = field(default_factory=set)
    """The asyncio tasks of the running attempts that were routed to this resident since its last turn began.

    The resident is not evicted while there are any. Otherwise handlers that are slow to reach their turns would evict
    each other's residents forever.
    """
    turn_calls: TurnCalls | None = None
    """The model calls of the current turn, collected from its start until its checkpoint; otherwise None."""


class Residents:
    """Reserves memory for an instance's residents, queues their starts, and evicts idle ones to make room.

    `on_change` is called when a reservation is added or removed.
    """

    def __init__(self, memory_mb: int, starts_max: int, clock: Clock, on_change: Callable[[], None]) -> None:
        self.reservations: dict[int, MemoryReservation] = {}
        """The memory reservation of each resident, by attempt id, in arrival order."""
        self.total_mb = memory_mb
        self._starts_max = starts_max
        self._clock = clock
        self._on_change = on_change
        self._changed = asyncio.Event()

    @property
    def free_mb(self) -> int:
        """The memory that is free once the evicted residents are gone. Negative if more must be evicted."""
        return self.total_mb - sum(each.memory_mb for each in self.reservations.values() if not each.is_evicted)

    @property
    def room_mb(self) -> int:
        """The memory that a new resident could get: `free_mb` plus that of the idle residents that can be evicted."""
        return self.free_mb + sum(each.memory_mb for each in self._evictable())

    def reserve(self, attempt_id: int, reservation: MemoryReservation) -> None:
        """Queue a resident. Call `wait_for_start` next, and `release` in any case."""
        self.reservations[attempt_id] = reservation
        self._on_change()

    async def wait_for_start(self, reservation: MemoryReservation) -> None:
        """Return when a resident may start. Raises InstanceFull if no other can make room for it."""
        while not self._may_start(reservation):
            self._evict_for_room()
            # Refuse only the latest arrival, since that may leave enough for those before it.
            if self.free_mb < 0 and reservation is self._in_state("queued")[-1]:
                raise InstanceFull("this instance has no memory for another resident", retry_after_s=0)
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    await self._changed.wait()
        self.set_state(reservation, "starting")

    def set_state(self, reservation: MemoryReservation, state: str) -> None:
        """Record a resident's new state. If it was asked to sleep, any state but "stopping" cancels the eviction."""
        if state == "busy":  # The turn that it expected has begun.
            reservation.expected.clear()
        if reservation.state != "stopping":  # That state is final.
            reservation.state = state
            reservation.since_s = self._clock.monotonic()
            reservation.is_evicted = state == "stopping"
            self._notify()

    def take_turn_calls(self, checkpoint: Checkpoint) -> TurnCalls | None:
        """Return the model calls of the turn that a checkpoint ends, or None if its resident is gone."""
        for reservation in self.reservations.values():
            calls = reservation.turn_calls
            if calls and calls.task_id == checkpoint.task_id and calls.attempt == checkpoint.attempt:
                reservation.turn_calls = None
                return calls
        return None

    def release(self, attempt_id: int) -> None:
        """Free the memory of a resident whose processes are gone."""
        if self.reservations.pop(attempt_id, None):
            self._notify()
            self._on_change()

    def _evict_for_room(self) -> None:
        """Ask the least recently used residents to sleep, until all others fit."""
        while self.free_mb < 0:
            oldest = min(self._evictable(), key=lambda each: each.since_s, default=None)
            if oldest is None:
                return
            oldest.is_evicted = True
            oldest.ask_to_sleep()

    def _may_start(self, reservation: MemoryReservation) -> bool:
        is_next = reservation is self._in_state("queued")[0]
        # Unlike `free_mb`, this counts the evicted residents that are still there.
        used_mb = sum(each.memory_mb for each in self.reservations.values() if each.state != "queued")
        fits = used_mb + reservation.memory_mb <= self.total_mb
        return is_next and fits and self._count_busy_starts() < self._starts_max

    def _count_busy_starts(self) -> int:
        now_s = self._clock.monotonic()
        recent = [each for each in self._in_state("starting") if now_s < each.since_s + START_S_MAX]
        return sum(each.idle_s() < START_IDLE_S_MAX for each in recent)

    def _in_state(self, state: str) -> list[MemoryReservation]:
        return [each for each in self.reservations.values() if each.state == state]

    def _evictable(self) -> list[MemoryReservation]:
        until_s = self._clock.monotonic() - WARM_S_MIN
        unused = (each for each in self._in_state("idle") if each.since_s <= until_s and not each.expected)
        return [each for each in unused if not each.is_evicted]

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()
