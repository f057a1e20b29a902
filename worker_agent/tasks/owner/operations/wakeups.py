"""Act on the timers that are due. No I/O.

One call does about a page of work, so that many timers with one time do not block the event loop. What is left stays
due, and the next tick follows at once.
"""

from __future__ import annotations

import heapq
import math
from dataclasses import dataclass, field
from typing import assert_never

from coordinator.common.model.keys import TIMER_PREFIX
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations.expiry import Expiry
from worker_agent.tasks.owner.operations.notices import ChannelNotices
from worker_agent.tasks.owner.operations.propagation import Propagation
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.requests import Recheck
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.retention import Retention
from worker_agent.tasks.owner.schedules import Schedules
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import PAGE_ROWS
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Shard, Tenant
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers
from worker_agent.tasks.owner.threads.deletion import ThreadDeletion

_ROWS_PER_VISIT = 3
"""About how many fired timer rows a schedule keeps while it is being evaluated. A scan reads that many more."""


@dataclass
class _Page:
    """The state that accumulates while one page of a tenant's due timer rows is fired."""

    tenant: Tenant
    now_ms: int
    spent_rows: int = 0
    schedules: dict[str, list[TimerKey]] = field(default_factory=dict)
    """The timers that have fired, by the name of their schedule."""
    awaiting_ids: list[str] = field(default_factory=list)
    """The ids of the suspended tasks that are due to poll the tasks that they await."""


class Wakeups:
    """Fires the timers of one shard."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        shard: Shard,
        table: TaskTable,
        timers: Timers,
        placement: Placement,
        propagation: Propagation,
        expiry: Expiry,
        schedules: Schedules,
        residents: Residents,
        retention: Retention,
        thread_deletion: ThreadDeletion,
        notices: ChannelNotices,
    ) -> None:
        self._context = context
        self._shard = shard
        self._table = table
        self._timers = timers
        self._placement = placement
        self._propagation = propagation
        self._expiry = expiry
        self._schedules = schedules
        self._residents = residents
        self._retention = retention
        self._thread_deletion = thread_deletion
        self._notices = notices

    def fire(self, *, until_s: float) -> None:
        """Propagate new cancellations and ends to related tasks. Fire due timers until the monotonic time `until_s`."""
        now_ms = self._context.clock.wall_ms()
        room = PAGE_ROWS
        if self._propagation.started:
            room -= self._propagation.tell_started(room)
        if self._context.hold.is_on:  # The timers stay due, and fire when the hold ends.
            return
        heap = self._timers.heap
        while room > 0 and self._shard.is_loaded and heap and heap[0].at_ms <= now_ms:
            if self._context.clock.monotonic() >= until_s:
                return
            alarm = heapq.heappop(heap)
            room -= 1
            if isinstance(alarm.target, LiveTask):
                self._fire_entry(alarm.target, now_ms)
            elif not alarm.is_current:
                continue
            elif isinstance(alarm.target, Tenant):
                room -= self._fire_tenant(alarm.target, now_ms)
            else:
                room -= self._timers.advance(now_ms)

    def _fire_entry(self, entry: LiveTask, now_ms: int) -> None:
        if entry.phase in (None, Phase.RUNNING, Phase.TAKEN):  # It no longer waits.
            return
        if entry.expires_ms <= now_ms:
            self._expiry.expire_queued(entry)
        elif entry.phase is Phase.SUSPENDED and entry.due_ms <= now_ms:
            self._placement.wake(entry.tenant, self._table.row_of(entry))
        elif entry.phase is Phase.DELAYED and entry.due_ms <= now_ms:
            self._placement.release(entry)

    def _fire_tenant(self, tenant: Tenant, now_ms: int) -> int:
        """Act on a page of a tenant's due timer rows, and return the number of rows that this has touched."""
        page = _Page(tenant, now_ms)
        tenant.timer_ms = math.inf
        # The rows of a schedule stay until its visit ends, and must not keep later timers out of the page.
        visited = self._schedules.visits_of(tenant)
        limit = PAGE_ROWS + _ROWS_PER_VISIT * len(visited)
        keys = tenant.keys(TIMER_PREFIX, limit)
        next_ms = now_ms if len(keys) == limit else math.inf
        for key in keys:
            timer = TimerKey.parse(key)
            if timer.at_ms > now_ms or page.spent_rows >= PAGE_ROWS:
                next_ms = timer.at_ms
                break
            if timer.kind is TimerKind.SCHEDULE and timer.name in visited:
                continue
            self._fire_row(page, timer)
            page.spent_rows += 1
            tenant.cut()
        self._timers.arm(tenant, next_ms)

        for name, fired in page.schedules.items():
            self._schedules.start_visit(tenant, name, fired)
        if page.awaiting_ids:
            self._context.jobs.append(Recheck(self._shard, page.awaiting_ids))
        return page.spent_rows

    def _fire_row(self, page: _Page, timer: TimerKey) -> None:
        tenant = page.tenant
        match timer.kind:
            case TimerKind.TASK:
                self._fire_task(page, timer)
            case TimerKind.SCHEDULE:
                if tenant.is_suspended:  # Resuming visits every schedule.
                    self._timers.delete(tenant, timer)
                else:
                    page.schedules.setdefault(timer.name, []).append(timer)
            case TimerKind.RESIDENT:
                self._timers.delete(tenant, timer)
                self._residents.wake(tenant, timer.name)
            case TimerKind.THREAD_DELETION:
                self._timers.delete(tenant, timer)
                page.spent_rows += self._thread_deletion.delete_page(tenant, timer.name)
            case TimerKind.NOTICE:
                self._timers.delete(tenant, timer)
                self._notices.check(tenant, timer.name)
            case TimerKind.LOG_DELETION:
                page.spent_rows += self._retention.delete_log_page(tenant, timer.name)
            case _:
                assert_never(timer.kind)

    def _fire_task(self, page: _Page, timer: TimerKey) -> None:
        tenant = page.tenant
        row = self._table.row(tenant, tenant.task_id(timer.task_token))
        if row is None or row.timer_unix_ms != timer.at_ms:  # An earlier timer of this page has changed the task.
            self._timers.delete(tenant, timer)
        elif row.HasField("told_until"):
            page.spent_rows += self._propagation.tell_page(tenant, row)
        elif row.task.expires_unix_ms <= page.now_ms:
            self._expiry.expire_stored(tenant, row)
        else:
            self._placement.place(tenant, row)
            if row.task.wait.children:  # It is still suspended, so this timer was for polling.
                page.awaiting_ids.append(row.task.id)
