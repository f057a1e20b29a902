"""Remember when something is due. No I/O. operations/wakeups.py acts on it.

What is not in memory has a timer row. A queued task needs no row for its delay or expiry, because a new owner loads it
anyway. A timer may fire early or twice, but none is missed, because each row is covered in one of two ways:

- Its tenant has an alarm in the heap, at the row's time or earlier. Writing a row sets one.
- The `Cursor` has yet to pass it in the shard's key index. It does so when the row is due, and then sets that alarm.

`release_tenants` moves rows from the first way to the second: it rewinds the cursor to each alarm that it drops.
"""

from __future__ import annotations

import enum
import heapq
import itertools
import math
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.model.keys import TIMER_PREFIX
from coordinator.fleet.tasks.model import NEVER_MS
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import token_of
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants

CURSOR_PAGE_ROWS = 50


class TimerKind(enum.StrEnum):
    """The action that a timer row triggers. It determines the meaning of `TimerKey.name`."""

    TASK = "t"
    """Wakes, expires or rechecks a task, or continues to notify its children and taken messages.

    The name is SEQUENCE/TOKEN, so that tasks that are due together wake in the order of their submission.
    """
    SCHEDULE = "s"
    """Evaluates the schedule with the timer's name. `schedules.status.timer_key` builds such keys for other writers."""
    RESIDENT = "r"
    """Wakes the resident with the timer's name."""
    THREAD_DELETION = "h"
    """Continues to delete a thread. The timer's name is the thread's id."""
    NOTICE = "n"
    """Tells a channel's user that a turn is delayed, if it still is. The timer's name is the turn's task id."""
    LOG_DELETION = "d"
    """Continues to delete a task's journal rows. The timer's name is their key prefix, without `log/`."""


class TimerKey(NamedTuple):
    """The key of a timer row. The keys sort by time."""

    at_ms: int
    kind: TimerKind
    name: str

    @classmethod
    def parse(cls, key: str) -> TimerKey:
        """Read a stored key."""
        at_ms, _, subject = key.removeprefix(TIMER_PREFIX).partition("/")
        return cls(int(at_ms), TimerKind(subject[0]), subject[1:])

    def encode(self) -> str:
        """Return the key to store."""
        return f"{TIMER_PREFIX}{self.at_ms:014d}/{self.kind}{self.name}"

    @property
    def task_token(self) -> str:
        """For a TASK timer, the part of its task's id after the key hash."""
        return self.name.rpartition("/")[2]


@dataclass(eq=False)
class Cursor:
    """The position of the scan that goes through all timer rows of a shard in time order."""

    after: IndexedKey
    timer_ms: float = math.inf
    """The Unix time at which the scan continues, or infinity if it has no row to wait for."""


class Alarm(NamedTuple):
    """An in-memory timer in `Timers.heap`. It is not removed when its target changes, so it may be obsolete."""

    at_ms: float
    order: int
    """Breaks ties, because targets cannot be compared."""
    target: LiveTask | Tenant | Cursor

    @property
    def is_current(self) -> bool:
        """Whether the target is still due, or still expires, at `at_ms`. Otherwise this alarm is obsolete."""
        target = self.target
        if not isinstance(target, LiveTask):
            return target.timer_ms == self.at_ms
        return target.phase is not None and self.at_ms in (target.due_ms, target.expires_ms)


class Timers:
    """The timers of one shard."""

    def __init__(self, tenants: Tenants) -> None:
        self._tenants = tenants
        self._cursor = Cursor(after=IndexedKey(TIMER_PREFIX, ""))
        self.heap: list[Alarm] = []
        self.unarmed: list[LiveTask] = []
        """The queued tasks with new due or expiry times, for which `end_tick` must set alarms.

        Add a task whenever its times change. Most tasks start before `end_tick`, and then need no alarm.
        """
        self._orders = itertools.count()

    def put(self, tenant: Tenant, timer: TimerKey) -> None:
        """Write a timer row."""
        tenant.put(timer.encode(), b"")
        self.arm(tenant, timer.at_ms)

    def delete(self, tenant: Tenant, timer: TimerKey) -> None:
        """Delete a timer row."""
        tenant.put(timer.encode(), None)

    def set_for_task(self, tenant: Tenant, row: TaskRow, at_ms: float) -> None:
        """Replace a task's timer row. Infinity deletes it. The caller must store `row`."""
        old_ms = row.timer_unix_ms
        new_ms = int(at_ms) if at_ms < NEVER_MS else 0
        if new_ms != old_ms:
            name = f"{row.task.sequence:014x}/{token_of(row.task.id)}"
            if old_ms:
                self.delete(tenant, TimerKey(old_ms, TimerKind.TASK, name))
            if new_ms:
                self.put(tenant, TimerKey(new_ms, TimerKind.TASK, name))
            row.timer_unix_ms = new_ms
        elif new_ms:  # An unchanged timer may just have fired.
            self.arm(tenant, new_ms)

    def arm(self, target: Tenant | Cursor, at_ms: float) -> None:
        """Have a tenant's timer rows, or those after the cursor, checked no later than `at_ms`."""
        if at_ms < target.timer_ms:
            target.timer_ms = at_ms
            self._push(at_ms, target)

    def rewind(self, at_ms: int) -> None:
        """Move the scan of the shard's timer rows back, so that it finds every stored timer from `at_ms` on."""
        self._cursor.after = min(self._cursor.after, IndexedKey(f"{TIMER_PREFIX}{at_ms:014d}", ""))
        self.arm(self._cursor, at_ms)

    def advance(self, now_ms: int) -> int:
        """Move the cursor over a page of due rows, and set the alarms of their tenants. Return the number of rows."""
        cursor = self._cursor
        cursor.timer_ms = math.inf
        page = self._tenants.gate.read(
            lambda reader: reader.scan_index(TIMER_PREFIX, CURSOR_PAGE_ROWS, after=cursor.after)
        )
        for count, entry in enumerate(page, 1):
            at_ms = TimerKey.parse(entry.key).at_ms
            if at_ms > now_ms or count == CURSOR_PAGE_ROWS:
                self.arm(cursor, at_ms)
                return count
            cursor.after = entry
            tenant = self._tenants.find(entry.user)
            if tenant:
                self.arm(tenant, at_ms)
        return len(page)

    def release_tenants(self) -> None:
        """Drop the alarms of idle tenants, which would keep them in memory. The scan of timer rows finds them again."""
        for tenant in self._tenants.by_name.values():
            if tenant.timer_ms < math.inf and not tenant.is_writing:  # The cursor sees only applied rows.
                self.rewind(int(tenant.timer_ms))
                self.forget(tenant)
        self._drop_obsolete()

    def end_tick(self, now_ms: int, targets: int) -> None:
        """Set the alarms of the `unarmed` tasks. `targets` is the number of tasks and tenants in memory."""
        for entry in self.unarmed:
            if entry.phase in (None, Phase.RUNNING):
                continue
            if entry.expires_ms < NEVER_MS:
                self._push(entry.expires_ms, entry)
            # A task in one of these phases needs its alarm even if its time has passed during this tick.
            awaits_time = entry.due_ms > now_ms or entry.phase in (Phase.DELAYED, Phase.SUSPENDED)
            if awaits_time and entry.due_ms < NEVER_MS:
                self._push(entry.due_ms, entry)
        self.unarmed = []
        # A target has at most two current alarms, so at least half of such a heap is obsolete.
        if len(self.heap) > 4 * targets + 1000:
            self._drop_obsolete()

    def _drop_obsolete(self) -> None:
        self.heap = [each for each in self.heap if each.is_current]
        heapq.heapify(self.heap)

    def forget(self, tenant: Tenant) -> None:
        """Make the alarms of a tenant obsolete."""
        tenant.timer_ms = math.inf

    def _push(self, at_ms: float, target: LiveTask | Tenant | Cursor) -> None:
        heapq.heappush(self.heap, Alarm(at_ms, next(self._orders), target))
