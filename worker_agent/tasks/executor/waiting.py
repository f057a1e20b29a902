"""The executor's side of an attempt's waits: its signals, its time limit, and when it should leave memory.

Invariant: suspending is only advice to the handler, and loses nothing. The owner keeps every signal until the journal
has consumed it, and runs the task again when the same condition holds.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from coordinator.api.v1.dispatch_pb2 import AttemptNotice, TaskAssignment
from coordinator.api.v1.task_pb2 import TaskSignal, WakeCondition
from coordinator.common.model import Clock
from coordinator.fleet.tasks.waits import admits
from worker_agent.common.protocol.requests import Signal, Wait, Wakeup

IN_MEMORY_S = 5.0
"""How long a waiting attempt stays in memory before it is suspended. A longer sleep is suspended at once."""
FREE_ENTRIES = 100
IN_MEMORY_S_PER_ENTRY = 1.0
"""Each journal entry beyond `FREE_ENTRIES` adds this to the time in memory, because resuming replays all entries. A
loop that sleeps forever therefore ends up staying in memory, and replays take a bounded share of its time."""
CLOCK_CHECK_S = 60.0
"""A wait reads the cluster's clock at least this often, because that clock can jump."""
CROWDED = 200
"""The number of idle attempts on an instance at which further waiting attempts are suspended at once.

Attempts that have long journals or await children still stay in memory.
"""
FULL = 2000
"""The number of idle attempts on an instance at which even those with long journals are suspended at once.

Attempts that await children still stay in memory.
"""
NEVER_UNIX_MS = 10**14
EXTENSION_S_MAX = 900.0
"""The most that throttling can add to a timeout. Without a bound, an endless download would hold its slot for days."""


def in_memory_s(request: Wait, entries: int, idle_attempts: int) -> float:
    """Return how long an idle attempt whose step log has `entries` should stay in memory."""
    if request.activity in ("running", "held"):  # Suspending would cut a step or a workspace short.
        return math.inf
    if idle_attempts >= FULL and not request.children:
        return 0
    # Deadlock detection starts while a parent is in memory, so a parent always stays for a while.
    base_s = IN_MEMORY_S if request.children or idle_attempts < CROWDED else 0
    return base_s + IN_MEMORY_S_PER_ENTRY * max(0, entries - FREE_ENTRIES)


class Deadline:
    """An attempt's deadline on the monotonic clock, so that a step of the cluster's time does not end the attempt."""

    def __init__(self, assignment: TaskAssignment, clock: Clock) -> None:
        self._clock = clock
        left_ms = (assignment.deadline_unix_ms or NEVER_UNIX_MS) - clock.wall_ms()
        self._at_s = clock.monotonic() + left_ms / 1000

    def left_s(self) -> float:
        """Return the time until the deadline: thousands of years if the task has none."""
        return self._at_s - self._clock.monotonic()


class TimeLimit:
    """Limits an attempt's running time since its last finished step or commit point. The deadline always holds."""

    def __init__(self, assignment: TaskAssignment, clock: Clock, on_expiry: Callable[[], None]) -> None:
        self._assignment = assignment
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._left_s = assignment.timeout_s
        self.deadline = Deadline(assignment, clock)
        self._extension_left_s = EXTENSION_S_MAX
        self._running_since_s: float | None = None
        """When `_left_s` was last brought up to date. None while the clock is stopped."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_idle = False
        self._pauses = 0

    def start(self) -> None:
        """Start the timeout's timer, unless it has started. The assignment's timeout already fits the deadline."""
        if self._timer:
            return
        self._running_since_s = self._loop.time()
        self._timer = self._loop.call_later(self._left_s, self._on_expiry)

    def update(self, *, is_idle: bool, renews: bool = False, extra_s: float = 0) -> None:
        """Stop the clock if `is_idle`, or else run it. `renews` resets the limit to the timeout plus `extra_s`."""
        if self._timer is None:  # It has not started, or is closed.
            return
        self._timer.cancel()
        now_s = self._loop.time()
        if self._running_since_s is not None:
            self._left_s -= now_s - self._running_since_s
        if renews:
            self._left_s = self._assignment.timeout_s + extra_s
        self._is_idle = is_idle
        is_stopped = is_idle or self._pauses > 0
        self._running_since_s = None if is_stopped else now_s
        to_deadline_s = self.deadline.left_s()
        delay_s = to_deadline_s if is_stopped else min(self._left_s, to_deadline_s)
        self._timer = self._loop.call_later(delay_s, self._on_expiry)

    def extend(self, delay_s: float) -> None:
        """Extend the timeout by the time spent throttled."""
        if self._running_since_s is not None:
            added_s = min(delay_s, self._extension_left_s)
            self._left_s += added_s
            self._extension_left_s -= added_s
            self.update(is_idle=False)

    @contextmanager
    def paused(self, refund_s: float) -> Iterator[None]:
        """Pause the timeout during the `with` block, and add `refund_s` to the remaining time."""
        self._left_s += refund_s
        self._pauses += 1
        self.update(is_idle=self._is_idle)
        try:
            yield
        finally:
            self._pauses -= 1
            self.update(is_idle=self._is_idle)

    def close(self) -> None:
        """Cancel the timer permanently."""
        if self._timer:
            self._timer.cancel()
            self._timer = None


class Waiter:
    """Serves the `Wait` requests of one attempt."""

    def __init__(self, clock: Clock, on_change: Callable[[], None]) -> None:
        """`on_change` is called when `is_idle` or `current_wait` has changed."""
        self.condition: WakeCondition | None = None
        """The condition that will wake the task again; None unless the handler has been told to suspend."""
        self._clock = clock
        self._on_change = on_change
        self._signals: dict[str, Signal] = {}
        self._request: Wait | None = None
        self._changed = asyncio.Event()
        self.must_leave = False
        """Whether the attempt must start no new step, and suspend as soon as possible. Set by `leave`."""
        self.must_not_idle = False
        """Whether the attempt must suspend at its next wait or commit point. Set by `stop_idling`."""
        self._must_yield = False
        """Whether the owner has asked it to let its user's next task run."""
        self._has_committed = False
        self._is_lingering = False

    @property
    def is_idle(self) -> bool:
        """Whether the handler waits, and has no step in flight."""
        return self._is_lingering or (self._request is not None and self._request.activity != "running")

    def current_wait(self) -> WakeCondition | None:
        """Return what the handler waits for, if anything."""
        return _condition(self._request) if self._request else None

    def notify(self, notice: AttemptNotice) -> None:
        """Apply a notice's signals and request to yield. If a consumed signal is resent, the handler drops it again."""
        for each in notice.signals:
            signal = Signal(
                id=each.id,
                name=each.name,
                value=each.value,
                sent_unix_ms=each.sent_unix_ms,
                sender=each.sender,
                asked_unix_ms=each.asked_unix_ms,
                unset_fields=each.unset_fields,
            )
            self._signals.setdefault(each.id, signal)
        if notice.must_yield:
            self._must_yield = True
        self._wake()

    def leave(self) -> None:
        """Suspend as soon as possible, because its worker or process is going away, or its user is suspended."""
        self.must_leave = True
        self.stop_idling()

    def stop_idling(self) -> None:
        """Suspend at a wait or a commit point instead of staying in memory. Steps may still start."""
        self.must_not_idle = True
        self._wake()

    def signal(self, name: str) -> None:
        """Deliver a signal without a value to the handler directly, without going through the task's owner."""
        self.notify(AttemptNotice(signals=[TaskSignal(id=name, name=name, value="null")]))

    def drop_signals(self, ids: Iterable[str]) -> list[str]:
        """Forget signals that the journal has consumed, and return those that were still pending."""
        return [each for each in ids if self._signals.pop(each, None)]

    def note_commit(self) -> None:
        """Note that this attempt has made a commit point."""
        self._has_committed = True

    async def wait(self, request: Wait, stay_s: float) -> Wakeup:
        """Wait until a signal arrives or the wait's time is up. After `stay_s`, tell the handler to suspend instead."""
        self.condition = None
        loop = asyncio.get_running_loop()
        suspend_at_s = loop.time() + stay_s
        try:
            if not self._wakeup(request, stay_s):  # A wait that is already over is not reported, and keeps its slot.
                self._request = request
                self._on_change()
            while True:
                wakeup = self._wakeup(request, suspend_at_s - loop.time())
                if wakeup:
                    break
                due_in_s = ((request.until_unix_ms or NEVER_UNIX_MS) - self._clock.wall_ms()) / 1000
                timeout_s = min(due_in_s, suspend_at_s - loop.time(), CLOCK_CHECK_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s + 0.001):  # The cluster's clock counts whole milliseconds.
                        await self._changed.wait()
        finally:
            if self._request is request:  # Otherwise a newer wait has replaced it.
                self._request = None
                self._on_change()
        if wakeup.must_suspend:
            self.condition = _condition(request)
        return wakeup

    async def linger(self, duration_s: float) -> None:
        """Stay idle for `duration_s` to give a blocked replay more time, or until the attempt must yield or leave."""
        self._is_lingering = True
        self._on_change()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(duration_s):
                    while not (self._must_yield or self.must_not_idle):
                        await self._changed.wait()
        finally:
            self._is_lingering = False
            self._on_change()

    async def pause(self, duration_s: float) -> bool:
        """Return True after `duration_s`, or False as soon as `stop_idling` is called. The slot stays in use."""
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                while not self.must_not_idle:
                    await self._changed.wait()
        return not self.must_not_idle

    def _wakeup(self, request: Wait, stay_s: float) -> Wakeup | None:
        """Return how a wait ends, or None if it goes on."""
        now_ms = self._clock.wall_ms()
        is_commit_point = request.activity == "committed"
        # Suspend even if the wait is over, or a busy loop would never yield. Each attempt gets to commit once first.
        if is_commit_point and self._has_committed and (self._must_yield or self.must_not_idle):
            return Wakeup(now_ms, [], must_suspend=True)

        oldest_by_name = {
            each.name: each
            for each in reversed(self._signals.values())
            if admits(request.signals, request.senders, each.name, each.sender)
        }
        is_due = 0 < request.until_unix_ms <= now_ms
        if oldest_by_name or is_due:
            return Wakeup(now_ms, list(oldest_by_name.values()))

        if stay_s == math.inf:  # It cannot be suspended.
            return None
        is_sleep = not request.signals and not request.children
        outlasts_stay = stay_s <= 0 or (is_sleep and request.until_unix_ms > now_ms + 1000 * stay_s)
        if outlasts_stay or self.must_not_idle or (is_commit_point and self._must_yield):
            return Wakeup(now_ms, [], must_suspend=True)
        return None

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()


def _condition(request: Wait) -> WakeCondition:
    return WakeCondition(
        until_unix_ms=request.until_unix_ms,
        signals=request.signals,
        senders=request.senders,
        schemas=request.schemas,
        children=request.children,
        is_committed=request.activity == "committed",
    )
