"""Hold back tasks that would only be throttled again. No I/O.

A *flow* is the tasks with the same user, handler and class. When an attempt is throttled, its flow's *gate* closes for
the throttle's delay. The gate then admits one task, and twice as many every `STEP_MS`, until another attempt is
throttled. A gate also closes while the user's items are backed up in a pipeline's next stage.

Invariant: a backlog of any size costs only a few wasted attempts per delay, and delays no other flow.

Gates are not stored: after a failover, the first throttled attempt closes them again.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry

STEP_MS = 250
STEPS_MAX = 20
"""After this many intervals of STEP_MS without a throttled attempt, a flow's tasks are no longer held back."""
PAUSE_S_MAX = 60.0
"""The most seconds for which throttled tasks are held back before one is tried, as the quota may have been raised."""
RELEASES_PER_TICK = 500


class Flow(NamedTuple):
    """Identifies the tasks that are throttled together: those with the same user, handler and priority class."""

    user: str
    name: str
    priority: int


class _Parked(NamedTuple):
    """The heap item of a task that is held back after a throttle. The oldest task sorts first."""

    sequence: int
    tick: int
    """A unique number that breaks ties, so that the heap never compares `entry`."""
    entry: QueueEntry


class _Timer(NamedTuple):
    at_ms: int
    flow: Flow


@dataclass(slots=True)
class _Gate:
    """Releases the tasks of one throttled flow gradually."""

    opens_ms: int = 0
    admitted: int = 0
    """The number of tasks admitted since the gate was last closed."""
    parked: list[_Parked] = field(default_factory=list)
    """A heap of the tasks that are held back, oldest first. Tasks that have left the THROTTLED phase are skipped."""
    passed: set[str] = field(default_factory=set)
    """The ids of the tasks that have been let through, and must not be parked again."""
    wake_ms: float = math.inf
    """The Unix time in ms of the gate's current timer, or infinity. Its timers for other times are obsolete."""

    def close(self, now_ms: int, delay_s: float) -> None:
        """Admit nothing for a delay, and then start slowly."""
        self.opens_ms = max(self.opens_ms, now_ms + round(1000 * min(delay_s, PAUSE_S_MAX)))
        self.admitted = 0
        self.passed.clear()

    @property
    def next_ms(self) -> int:
        """When the next task may pass."""
        step = (self.admitted + 1).bit_length() - 1  # Step 0 admits one task, step 1 two more, step 2 four more.
        return self.opens_ms + STEP_MS * step

    @property
    def ends_ms(self) -> int:
        """When the gate can be forgotten."""
        return self.opens_ms + STEP_MS * STEPS_MAX


def _flow(entry: QueueEntry) -> Flow:
    return Flow(entry.user, entry.name, entry.priority)


class FlowGates:
    """Holds back the tasks with the user, handler and class of a throttled task. Releases them slowly, oldest first."""

    def __init__(self) -> None:
        self._ticks = count()
        self._gates: dict[Flow, _Gate] = {}
        self._timers: list[_Timer] = []
        """A heap of the times at which a gate releases its next task or is removed."""

    @property
    def next_timer_ms(self) -> float:
        """When `release_due` may next have work."""
        return self._timers[0].at_ms if self._timers else math.inf

    def close(self, entry: QueueEntry, now_ms: int, delay_s: float) -> None:
        """Hold back the tasks with the user, handler and class of `entry` for `delay_s`, at most PAUSE_S_MAX."""
        gate = self._gates.setdefault(_flow(entry), _Gate())
        gate.close(now_ms, delay_s)
        self._schedule(_flow(entry), gate.next_ms)

    def park(self, entry: QueueEntry) -> bool:
        """Hold back a runnable task if its flow is throttled, unless the task has been released already.

        Return whether it is held back. The caller must then move it to THROTTLED.
        """
        gate = self._gates.get(_flow(entry)) if self._gates else None
        if gate is None or entry.id in gate.passed:
            return False
        heapq.heappush(gate.parked, _Parked(entry.sequence, next(self._ticks), entry))
        self._schedule(_flow(entry), gate.next_ms)
        return True

    def parked_with(self, entry: QueueEntry) -> Iterator[QueueEntry]:
        """Yield the held-back tasks that have the same user, handler and class as `entry`."""
        gate = self._gates.get(_flow(entry))
        for parked in gate.parked if gate else ():
            if parked.entry.phase is Phase.THROTTLED:
                yield parked.entry

    def release_successor(self, finished: QueueEntry) -> QueueEntry | None:
        """Release one parked task of a flow after another has run, since that may have freed the quota it needs."""
        gate = self._gates.get(_flow(finished)) if self._gates else None
        return self._pop(gate) if gate else None

    def release_due(self, now_ms: int) -> Iterator[QueueEntry]:
        """Yield the parked tasks that may pass now."""
        for _ in range(RELEASES_PER_TICK):
            if self.next_timer_ms > now_ms:
                return
            timer = heapq.heappop(self._timers)
            gate = self._gates.get(timer.flow)
            if gate is None or gate.wake_ms != timer.at_ms:
                continue
            gate.wake_ms = math.inf
            entry = self._pop(gate) if gate.next_ms <= now_ms else None
            if entry:
                gate.admitted += 1
                yield entry
            if gate.parked:
                self._schedule(timer.flow, gate.next_ms)
            elif now_ms < gate.ends_ms:  # New tasks of the flow must still start gradually.
                self._schedule(timer.flow, gate.ends_ms)
            else:
                del self._gates[timer.flow]

    def _schedule(self, flow: Flow, at_ms: int) -> None:
        if at_ms < self._gates[flow].wake_ms:
            self._gates[flow].wake_ms = at_ms
            heapq.heappush(self._timers, _Timer(at_ms, flow))

    def _pop(self, gate: _Gate) -> QueueEntry | None:
        while gate.parked:
            entry = heapq.heappop(gate.parked).entry
            if entry.phase is Phase.THROTTLED:
                gate.passed.add(entry.id)
                return entry
        return None
