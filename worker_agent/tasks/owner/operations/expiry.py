"""End the waiting tasks that are out of time. No I/O.

A deadline is final. A time to live is meant to shed a backlog, so it does not run while a task is held on purpose.
`Indexes.choose` decides whether an expired task is a dead letter.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.reading.reasons import Reasons
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import Timers


class Expiry:
    """Expires the tasks of one shard."""

    def __init__(
        self, dispatcher: Dispatcher, *, table: TaskTable, timers: Timers, placement: Placement, reasons: Reasons
    ) -> None:
        self._dispatcher = dispatcher
        self._table = table
        self._timers = timers
        self._placement = placement
        self._reasons = reasons

    def expire_queued(self, entry: LiveTask, error: str = "") -> None:
        """Expire a task in memory, or extend its time to live if it was held on purpose."""
        row = self._table.row_of(entry)
        now_ms = self._dispatcher.clock.wall_ms()
        held_until_ms = max(_held_until_ms(entry, now_ms), self._dispatcher.ttls_restarted_ms)
        extended_ms = held_until_ms + lifecycle.ttl_ms(row.task)
        if entry.has_deadline or extended_ms <= now_ms:
            self.expire(entry.tenant, row, error)
            return
        entry.expires_ms = extended_ms
        row.task.expires_unix_ms = extended_ms
        self._timers.unarmed.append(entry)
        self._table.store(entry.tenant, row)

    def expire_stored(self, tenant: Tenant, row: TaskRow) -> None:
        """Expire an on-disk task, or queue it if the dispatcher has since restarted all times to live."""
        task = row.task
        extended_ms = self._dispatcher.ttls_restarted_ms + lifecycle.ttl_ms(task)
        if task.has_deadline or extended_ms <= self._dispatcher.clock.wall_ms():
            self.expire(tenant, row)
            return
        task.expires_unix_ms = extended_ms
        self._placement.place(tenant, row)

    def expire(self, tenant: Tenant, row: TaskRow, error: str = "") -> None:
        """End a waiting task as expired. The default error says what it was waiting for."""
        task = row.task
        entry = self._table.entries.get(task.id) or LiveTask(task, tenant, self._table.source)
        self._dispatcher.pool(entry.pool).meter.on_expired(entry, task)
        if not error:
            limit = "deadline" if task.has_deadline else "time to live"
            error = f"the {limit} passed while it was waiting: {self._reasons.describe(task)}"
        lifecycle.finish(row, lifecycle.EXPIRED, self._dispatcher.clock.wall_ms(), error=error)
        self._placement.place(tenant, row)
        tenant.cut()


def _held_until_ms(entry: LiveTask, now_ms: int) -> int:
    """Return until when a task was held back by a waiting serial task or its user's suspension (Unix time), or 0."""
    if entry.tenant.is_suspended:
        user_held_ms = now_ms
    else:
        user_held_ms = entry.tenant.resumed_ms
    if entry.line is None:
        return user_held_ms
    head = entry.line.head
    is_head_idle = head.attempt is not None and head.attempt.is_waiting
    is_head_waiting = is_head_idle or head.phase is Phase.SUSPENDED or head.is_in_outage
    return max(user_held_ms, now_ms if is_head_waiting else entry.line.held_until_ms)
