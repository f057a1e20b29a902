"""Tell a channel's user that a turn waits. No I/O.

A reader that follows a thread gets a `waiting` event at once. A channel has no reader, so the owner gives the same text
to its delivery task. The text is never stored in the thread, and so never reaches a model.

Invariant: a turn gets at most one such message, because `TurnRow.has_notice` is set in the write that submits it.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task
from coordinator.fleet.tasks.notices import channel_notice_text
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.reading.reasons import Reasons
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import Transcripts

DELAY_MS = 5_000
"""How long a turn must be blocked before its channel tells the user.

A message cannot be taken back, so none is sent for a shorter fault.
"""


class ChannelNotices:
    """Tells users through their messaging channels that a turn is delayed, for example by a provider's outage."""

    def __init__(
        self, context: OwnerContext, *, table: TaskTable, timers: Timers, transcripts: Transcripts, reasons: Reasons
    ) -> None:
        self._context = context
        self._table = table
        self._timers = timers
        self._transcripts = transcripts
        self._reasons = reasons

    def on_accepted(self, entry: LiveTask, task: Task) -> None:
        """Schedule a delay notice for a new turn if the serial task ahead of it is blocked.

        The next retry of the blocked task would schedule one too, but may be a long time away.
        """
        head = entry.line.head if entry.line else entry
        if head is not entry and self._reasons.obstacle(task):
            blocker = self._table.row_of(head).task
            self.check_later(entry.tenant, task.id, blocker=blocker, since_ms=self._context.clock.wall_ms())

    def check_later(self, tenant: Tenant, task_id: str, *, blocker: Task, since_ms: int) -> None:
        """Set a timer that calls `check` for a channel's turn, `DELAY_MS` after the Unix time `since_ms`.

        `blocker` is the task that may have delayed the turn since then. It can be the turn itself.
        """
        row = self._table.row(tenant, task_id) if self._context.delivery_tasks else None
        if row is None or row.task.thread not in self._context.delivery_tasks:
            return
        if task_id != blocker.id and row.task.thread == blocker.thread:  # The blocker's own notice covers it.
            return
        found = rows.find_turn(tenant, row.task)
        if found and not found.turn.has_notice:
            # If a retry is running at that time, its failure leads to another check at once.
            self._timers.put(tenant, TimerKey(since_ms + DELAY_MS, TimerKind.NOTICE, task_id))

    def check(self, tenant: Tenant, task_id: str) -> None:
        """Tell a channel's user that a turn is delayed, if it is still blocked and the user has not been told."""
        row = self._table.row(tenant, task_id)
        found = rows.find_turn(tenant, row.task) if row else None
        if row is None or found is None or found.turn.has_notice or found.turn.superseded_by:
            return
        entry = self._table.entries.get(task_id)
        is_queued = entry is not None and entry.line is not None and entry.line.head is not entry
        if is_queued and any(each.has_notice for each in found.head.turns):  # The user has been told already.
            return
        obstacle = self._reasons.obstacle(row.task)
        kind = obstacle.kind if obstacle else None
        # A paused turn has no obstacle while its retry is queued.
        if kind is None and row.task.pauses and not (entry and entry.attempt):
            kind = "paused"
        delivery_task = self._context.delivery_tasks.get(row.task.thread)
        if kind is None or delivery_task is None:
            return
        found.turn.has_notice = True
        self._transcripts.save(self._transcripts.begin(tenant, found.head))
        notice = channel_notice_text(self._context.catalog, row.task.name, kind)
        arguments = {"position": 0, "event_id": task_id, "notice": notice}
        self._transcripts.deliver(tenant, delivery_task, arguments)
