"""Describe single tasks. No I/O. A result is a copy, so changing it changes no row."""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import TaskStatus
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import (
    JournalEntry,
    OpenQuestion,
    ReadJournalResponse,
    Task,
    TaskQuestion,
    TaskSubmission,
)
from coordinator.common.model.errors import InvalidRequest, TaskNotFound
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.children import ENTRY_PREFIX, Child
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner import lifecycle, questions
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.reading.reasons import Reasons
from worker_agent.tasks.owner.store import indexes, journal
from worker_agent.tasks.owner.store.indexes import Index, IndexEntry
from worker_agent.tasks.owner.store.live import awaited_ids
from worker_agent.tasks.owner.store.rows import LINES, OUTPUTS, PAGE_ROWS, STEPS
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant

LOGS = {"steps": STEPS, "outputs": OUTPUTS, "lines": LINES}


class IndexPage(NamedTuple):
    """Some tasks of one index, oldest first."""

    rows: list[TaskRow]
    after: str
    """Where the next page starts; empty at the end."""


def covers(scope: Scope, task: Task) -> bool:
    """Return whether a caller's access scope includes a task's user and its task or pipeline name."""
    return scope.covers(task.user, task.pipeline.definition.name or task.name)


class Queries:
    """Reads the records, statuses and journals of one shard's tasks."""

    def __init__(self, context: OwnerContext, *, table: TaskTable, reasons: Reasons) -> None:
        self._context = context
        self._table = table
        self._reasons = reasons

    def describe(self, tenant: Tenant, row: TaskRow, task_id: str) -> Task:
        """Return a task's full record, including why it is waiting, with `task_id` as its id."""
        task = self.explain(row)
        task.id = task_id
        task.arguments = "" if task.next_task_id else journal.read_arguments(tenant, row)
        if row.signal_ids:
            task.last_signal_id = row.signal_ids[-1]
        if task.taker_id:
            answering = self.answering_task(tenant, row.task)
            task.result = answering.result
            task.unset_fields = answering.unset_fields
        del task.questions[:]
        task.questions.extend(self.open_questions(tenant, row.task))
        return task

    def explain(self, row: TaskRow) -> Task:
        """Return a task's stored record, with what only memory knows: why it waits, for what, and in which pool."""
        task = Task()
        task.CopyFrom(row.task)
        if task.state in model.FINAL_STATES:
            return task
        reason = self._reasons.waiting_reason(task)
        if reason:
            task.waiting_reason = reason.text
            task.waiting_summary = reason.summary
            task.waiting_cause = reason.cause
        entry = self._table.entries.get(task.id)
        if entry:
            task.pool = entry.pool
            if entry.attempt and entry.attempt.report.HasField("wait"):
                task.wait.CopyFrom(entry.attempt.describe_wait())
            if entry.attempt and entry.attempt.is_paused:
                task.state = lifecycle.WAITING
            elif entry.attempt:
                task.pauses = 0  # The stored count lasts until the task's next progress, because it sets the backoff.
        return task

    def answering_task(self, tenant: Tenant, task: Task) -> Task:
        """Return the task that has a task's result: itself, or for a taken message, the task that took it."""
        is_merged = task.taker_id and task.state == lifecycle.SUCCEEDED
        taker = self._table.row(tenant, task.taker_id) if is_merged else None
        return taker.task if taker else task

    def open_questions(self, tenant: Tenant, task: Task) -> list[TaskQuestion]:
        """Return a task's unanswered questions to its user."""
        return questions.unanswered(self._asking_task(tenant, task))

    def describe_questions(self, tenant: Tenant, task: Task, task_id: str) -> list[OpenQuestion]:
        """Return a task's open questions for its user and for staff, with `task_id` as its id."""
        return questions.describe_open(self._asking_task(tenant, task), task_id, self._context.clock.wall_ms())

    def _asking_task(self, tenant: Tenant, task: Task) -> Task:
        """Return the task that asks a task's questions: itself, or for a taken message, the task that took it."""
        taker = self._table.row(tenant, task.taker_id) if task.state == lifecycle.TAKEN else None
        return taker.task if taker else task

    def status_of(self, task_id: str) -> TaskStatus:
        """Return a task's state, and the ids of the tasks that it waits for. A task that is not found has no state."""
        try:
            tenant, row = self._table.find(task_id)
        except TaskNotFound:
            return TaskStatus(id=task_id)
        task = row.task
        entry = self._table.entries.get(task_id)
        state = self._table.current(tenant, row).task.state
        status = TaskStatus(id=task_id, name=task.name, state=state, parent_id=task.parent_id)
        awaited = awaited_ids(task, entry)
        if task.next_task_id:
            status.waits_for.append(task.next_task_id)
        elif task.state == lifecycle.TAKEN:
            status.waits_for.append(task.taker_id)
            status.is_in_line = True
        elif entry and entry.line and entry.phase is Phase.SERIAL:
            status.waits_for.append(entry.line.head.id)
            status.is_in_line = True
        elif awaited and not task.cancel_requested:  # A cancelled task is about to stop waiting.
            status.waits_for.extend(awaited)
            status.attempt = task.attempts[-1].number
        return status

    def index_page(self, tenant: Tenant, index: Index, after: str) -> IndexPage:
        """Return the tasks of an index that follow the key `after`."""
        page = tenant.scan(indexes.prefix_of(index), after)
        rows = [self._table.row(tenant, IndexEntry.parse(tenant, stored.key).task_id) for stored in page]
        return IndexPage([row for row in rows if row], page[-1].key if len(page) == PAGE_ROWS else "")

    def read_journal(self, tenant: Tenant, row: TaskRow, *, log: str, after: int) -> ReadJournalResponse:
        """Return a page of one of a task's logs. Raises InvalidRequest."""
        if log not in LOGS:
            raise InvalidRequest(f"unknown journal log {log[:100]!r}; use {', '.join(LOGS)}")
        attempt = self._table.attempt_of(row.task.id)
        if attempt and attempt.unsaved.size_bytes:
            self._table.save(tenant, row)
        response = ReadJournalResponse(count=journal.log_length(row, LOGS[log]))
        for index, stored in enumerate(journal.read_log(tenant, row, LOGS[log], after=after), after + 1):
            try:
                entry = JournalEntry.FromString(stored)
            except DecodeError:  # An instance can write anything into its journal.
                entry = JournalEntry()
            entry.index = index
            entry.child_id = self._child_id(row.task, entry)
            response.entries.append(entry)
        return response

    def _child_id(self, parent: Task, entry: JournalEntry) -> str:
        """Return the id of the child that an entry submits, or "". It is computed, so that no entry can forge one."""
        child = Child.of(entry) if entry.name.startswith(ENTRY_PREFIX) else None
        if not child:
            return ""
        key = lifecycle.child_key(parent, child.key)
        submission = TaskSubmission(name=child.name, user=child.user, parent_id=parent.id, idempotency_key=key)
        return self._context.new_task_id(submission)
