"""Pass a task's cancellation on to its children, and its outcome to the messages that it has taken. No I/O.

A task may have thousands of relatives, so this goes a page at a time. Until the last page is done, the task's row has
`told_until` and a timer, from which a new owner continues.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import OutboxMessage
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.clock import Clock
from coordinator.fleet.tasks import model
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.store import relatives
from worker_agent.tasks.owner.store.relatives import Relation
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import Timers

PAGE_RELATIVES = 50
"""Ending a task costs up to a millisecond, with its write. A whole `PAGE_ROWS` would hold the event loop too long."""


class _Started(NamedTuple):
    tenant: Tenant
    task_id: str


class Propagation:
    """Cancels the children of cancelled tasks, and ends the messages that finished tasks have taken."""

    def __init__(self, clock: Clock, *, table: TaskTable, timers: Timers, placement: Placement, outbox: Outbox) -> None:
        self._clock = clock
        self._table = table
        self._timers = timers
        self._placement = placement
        self._outbox = outbox
        self.started: deque[_Started] = deque()
        """The tasks that were passed to `start` since the last `tell_started`.

        Their first page of relatives is usually handled in the same write, so that their timers are never stored.
        """

    def start(self, tenant: Tenant, row: TaskRow) -> None:
        """Start passing a task's cancellation or end to children and taken messages. The caller must store `row`."""
        row.told_until = ""
        self._timers.set_for_task(tenant, row, self._clock.wall_ms())
        self.started.append(_Started(tenant, row.task.id))

    def tell_started(self, rows_max: int) -> int:
        """Call `tell_page` for each task in `started`, up to about `rows_max` rows.

        Return the number of rows touched.
        """
        spent = 0
        while spent < rows_max and self.started:
            tenant, task_id = self.started.popleft()
            row = self._table.row(tenant, task_id)
            if row and row.HasField("told_until"):
                spent += self.tell_page(tenant, row)
        self.started.clear()  # The remaining tasks have timer rows, which continue this work.
        return spent

    def tell_page(self, tenant: Tenant, row: TaskRow) -> int:
        """Pass a task's cancellation or end to the next page of its children and taken messages.

        Return the number of rows touched.
        """
        task = row.task
        page = relatives.read_page(tenant, row, after_id=row.told_until, limit=PAGE_RELATIVES)
        for relative in page:
            if relative.relation is Relation.CHILD and row.cancels_children:
                self._outbox.post(tenant, OutboxMessage(cancel=relative.id, sender_id=task.id))
            elif relative.relation is Relation.TAKEN and task.state in model.FINAL_STATES:
                self._end_message(tenant, relative.id, taker=task)
        if len(page) == PAGE_RELATIVES:
            row.told_until = page[-1].id
            self._timers.set_for_task(tenant, row, self._clock.wall_ms())
        else:
            row.ClearField("told_until")
            self._timers.set_for_task(tenant, row, math.inf)
        self._table.save(tenant, row)
        tenant.cut()
        return len(page) + 1

    def _end_message(self, tenant: Tenant, message_id: str, *, taker: Task) -> None:
        row = self._table.row(tenant, message_id)
        # If the taker has been redriven, the message ended with its earlier run, and may have run by itself since.
        if row is None or row.task.state != lifecycle.TAKEN or row.task.taker_id != taker.id:
            return
        if taker.error_code:  # The error is meant for the user, so it stays as it is.
            error = taker.error
            row.task.error_code = taker.error_code
        elif taker.state == lifecycle.SUCCEEDED:
            error = ""
        else:
            error = f"task {taker.id}, which took it, {model.state_name(taker.state)}: {taker.error}"
        lifecycle.finish(row, taker.state, self._clock.wall_ms(), error=error)
        row.task.outputs = taker.outputs
        row.task.finish_reason = taker.finish_reason
        self._placement.place(tenant, row)
