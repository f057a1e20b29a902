"""Delete a thread, a page at a time. No I/O.

The thread is hidden at once, and has a timer row until its last row is gone. Its turns end first, because their steps
could still write its state keys. Its head goes last, and keeps a new thread from taking the id before then.

The tasks of its turns and summaries have copies of its messages. They lose those together with their events.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads import model
from coordinator.common.model.clock import Clock
from coordinator.common.model.keys import THREAD_TOTALS_KEY
from coordinator.features.blobs.reference import NAME_PREFIX
from worker_agent.cluster.state.writes import Accept
from worker_agent.tasks.owner.retention import Retention
from worker_agent.tasks.owner.store.rows import PAGE_BYTES, PAGE_ROWS
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers
from worker_agent.tasks.owner.subscribers import Subscribers
from worker_agent.tasks.owner.threads import rows

RETRY_MS = 200
"""How long a deletion waits for cancelled turns to stop."""
_PAGE_STATE_KEYS = 50


class ThreadDeletion:
    """Deletes the threads of one shard. `cancel` cancels a task."""

    def __init__(
        self,
        clock: Clock,
        *,
        table: TaskTable,
        timers: Timers,
        subscribers: Subscribers,
        retention: Retention,
        cancel: Callable[[Tenant, TaskRow], None],
    ) -> None:
        self._clock = clock
        self._table = table
        self._timers = timers
        self._subscribers = subscribers
        self._retention = retention
        self._cancel = cancel

    def start(self, tenant: Tenant, thread: str) -> None:
        """Hide a thread, and leave a timer that calls `delete_page`."""
        head = rows.read_head(tenant, thread)
        if head is None or head.is_deleting:
            return
        head.is_deleting = True
        tenant.put(model.HEAD + thread, head.SerializeToString())
        tenant.put(model.recent_key(thread, head.updated_sequence), None)
        self._subscribers.notify(tenant, rows.subscriber_key(thread))
        self._continue_at(tenant, thread, 0)

    def delete_page(self, tenant: Tenant, thread: str) -> int:
        """Cancel a deleted thread's turns, and delete a page of its rows. Return the number of rows touched."""
        head = rows.read_head(tenant, thread)
        if head is None:
            return 0
        # Cancelling the first turn first would release the second.
        for task_id in [*(turn.id for turn in reversed(head.turns)), head.summary_task]:
            row = self._table.row(tenant, task_id) if task_id else None
            if row:
                self._cancel(tenant, row)
        is_running = any(turn.id in self._table.entries for turn in head.turns)
        if is_running or not _delete_state(tenant, thread):
            self._continue_at(tenant, thread, self._clock.wall_ms() + RETRY_MS)
            return len(head.turns)
        return self._delete_events(tenant, thread)

    def _delete_events(self, tenant: Tenant, thread: str) -> int:
        prefix = f"{model.EVENTS}{thread}/"
        totals = rows.read_totals(tenant)
        count = 0
        size_bytes = 0
        task_rows = 0
        for key in tenant.keys(prefix):
            value = tenant.get(key) or b""
            count += 1
            size_bytes += model.row_bytes(key, value)
            tenant.put(key, None)
            task_rows += self._forget_task(tenant, thread, ThreadEvent.FromString(value))
            if size_bytes >= PAGE_BYTES or count + task_rows >= PAGE_ROWS:
                break
        totals.rows -= count
        totals.bytes -= size_bytes
        if tenant.keys(prefix, 1):
            self._continue_at(tenant, thread, 0)
        else:
            rewinds = tenant.get(model.REWINDS + thread)
            if rewinds:
                tenant.put(model.REWINDS + thread, None)
                totals.rows -= 1
                totals.bytes -= model.row_bytes(model.REWINDS + thread, rewinds)
            tenant.put(model.HEAD + thread, None)
            totals.rows -= rows.ROWS_PER_THREAD
            totals.bytes -= model.head_bytes(thread)
        tenant.put(THREAD_TOTALS_KEY, totals.SerializeToString() or None)
        return count + task_rows

    def _forget_task(self, tenant: Tenant, thread: str, event: ThreadEvent) -> int:
        """Delete the copies in the task that a message or a summary belongs to. Return about how many rows that is."""
        row = self._table.row(tenant, event.turn) if event.type in ("user", "summary") and event.turn else None
        # Any other task has only written to this thread, and has work of its own.
        if row is None or not (row.task.thread == thread or row.traits.summarizes_threads):
            return 0
        count = 1 + row.steps + row.lines
        self._retention.forget_conversation(tenant, row)
        return count

    def _continue_at(self, tenant: Tenant, thread: str, at_ms: int) -> None:
        self._timers.put(tenant, TimerKey(at_ms, TimerKind.THREAD_DELETION, thread))


def _delete_state(tenant: Tenant, thread: str) -> bool:
    """Delete some of a thread's state keys and blob names. Return whether none is left."""
    prefix = model.own_prefix(thread)
    keys = tenant.keys(prefix, _PAGE_STATE_KEYS) + tenant.keys(NAME_PREFIX + prefix, _PAGE_STATE_KEYS)
    if not keys:
        return True
    verdict = tenant.evaluate([Mutation(key=key, delete=True) for key in keys])
    if not isinstance(verdict, Accept):
        return False
    tenant.apply(verdict)
    return len(keys) < _PAGE_STATE_KEYS
