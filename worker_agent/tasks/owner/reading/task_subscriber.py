"""Follow one task for one reader: its output as it arrives, and then its final record. No I/O.

The end is sent only once it is durable, and after all output. A pipeline item is followed through its stages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskOutput, TaskUpdate
from coordinator.common.model.clock import Clock
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.heap import weakly
from coordinator.fleet.tasks.model import FINAL_STATES
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.reading.output import OutputCursor
from worker_agent.tasks.owner.reading.queries import Queries
from worker_agent.tasks.owner.reading.reasons import Reasons
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscriber, Subscribers
from worker_agent.tasks.owner.views import publish


class _OutputSource(NamedTuple):
    """The fields of a task that say whose output its readers see, and at which positions."""

    taker_id: str
    output_offset: int


_OWN_OUTPUT = _OutputSource("", 0)


class TaskSubscriber(Subscriber):
    """Follows a task. It starts after the cursor `after`, which is None for a reader that wants only the end."""

    def __init__(
        self,
        tenant: Tenant,
        row: TaskRow,
        *,
        after: TaskOutput | None,
        wake: Callable[[Subscriber], None],
        clock: Clock,
        table: TaskTable,
        subscribers: Subscribers,
        outbox: Outbox,
        queries: Queries,
        reasons: Reasons,
    ) -> None:
        super().__init__(subscribers, tenant, wake)
        self._clock = clock
        self._table = table
        self._outbox = outbox
        self._queries = queries
        self._reasons = reasons
        self._item = Task(id=row.task.id, name=row.task.name, user=row.task.user, priority=row.task.priority)
        """The followed task's id, name, user and priority, from which its final record is built after an erasure."""
        self._stage_id = row.task.id
        """The task that is being read. For a pipeline item, it moves on to the later stages."""
        self._cursor: OutputCursor | None = None
        if after is not None:
            self._cursor = OutputCursor(table, tenant, after=after, watch=weakly(self._watch))
        self._durable_source = _OWN_OUTPUT
        self._told_obstacle = ""
        self._told_notice = ""
        self._told_questions: set[str] = set()

    def on_change(self) -> None:
        if self._cursor:
            self._wake(self)
        elif not self._is_ending:
            # Most changes are no news to a reader without output. Look first, and spare it an empty update.
            told_obstacle = self._told_obstacle
            told_notice = self._told_notice
            self.pull(TaskUpdate())
            if self._told_obstacle != told_obstacle:
                self._told_obstacle = told_obstacle  # The reader has not seen that update.
                self._told_notice = told_notice
                self._wake(self)

    def on_output(self) -> None:
        if self._cursor:
            super().on_output()

    def end_erased(self) -> None:
        """End as cancelled, because the task's user is being erased."""
        self._item.state = lifecycle.CANCELLED
        self._item.error = "its user was erased"
        self._item.finished_unix_ms = self._clock.wall_ms()
        self._finish(self._item)

    def pull(self, update: TaskUpdate) -> None:
        if isinstance(self._end, Task):
            update.task.CopyFrom(publish(self._end))
        elif self._end is not None:
            update.error.CopyFrom(encode_error(self._end))
        while not self._is_ending:
            row = self._table.row(self.tenant, self._stage_id)
            if row is None:
                self._end_later(self._table.not_found(self._item.id))
                return
            if self._cursor and not self._pull_output(self._cursor, row, update):
                return
            task = row.task
            if task.next_task_id:
                self._stage_id = task.next_task_id
                if self._cursor:
                    self._cursor.end_stage()
            elif task.state in FINAL_STATES and not self._outbox.has_unborn_children(self.tenant, task.id):
                self._end_later(self._queries.describe(self.tenant, row, self._item.id))
            else:
                self._pull_waits(task, update)
                return

    def _pull_output(self, cursor: OutputCursor, row: TaskRow, update: TaskUpdate) -> bool:
        """Add a page of output. Return True if the reader has caught up. Otherwise it is woken again."""
        task = row.task
        durable = self._durable_source
        if task.taker_id != durable.taker_id or task.output_offset != durable.output_offset:
            # A failover that undid this change would leave the reader's cursor pointing into another task's output.
            self._subscribers.watch(self, self.subjects | {task.id})
            self.tenant.later(self._on_source_durable, _OutputSource(task.taker_id, task.output_offset))
            return False
        has_more = cursor.read(row, update)
        if has_more:
            self._wake(self)
        return not has_more

    def _watch(self, task_ids: set[str]) -> None:
        self._subscribers.watch(self, task_ids)

    def _on_source_durable(self, source: _OutputSource) -> None:
        self._durable_source = source
        self._wake(self)

    def _pull_waits(self, task: Task, update: TaskUpdate) -> None:
        """Subscribe to an unfinished task's changes, and add any new waiting reason and questions to `update`."""
        if task.id not in self.subjects:
            source_id = self._cursor.source_id if self._cursor else ""
            self._subscribers.watch(self, {task.id, source_id or task.id})
        obstacle = self._reasons.obstacle(task)
        # It vanishes during each retry, which is no news.
        if obstacle and obstacle.reason.text != self._told_obstacle:
            update.waiting_reason = obstacle.reason.text
            self._told_obstacle = obstacle.reason.text
            notice = self._reasons.notice(task, obstacle)
            if notice != self._told_notice:
                update.notice = notice
                self._told_notice = notice
        questions = self._queries.open_questions(self.tenant, task) if self._cursor else []
        if questions:
            update.questions.extend(each for each in questions if each.id not in self._told_questions)
            self._told_questions = {each.id for each in questions}

    def _end_later(self, end: Task | CoordinatorError) -> None:
        # Stay registered, so that `abandon` is called if the owner is discarded first.
        self._subscribers.watch(self, {self._stage_id})
        self._is_ending = True
        self.tenant.later(self._finish, end)
