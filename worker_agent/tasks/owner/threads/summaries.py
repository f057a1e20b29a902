"""Store the summaries of threads, and start the task that writes them. No I/O.

A summary is written from a history that was read some time ago, so the owner checks that it still fits. One that does
not is dropped. That loses nothing, because the next turn with a long history asks again.

A thread has one summary task at a time. Its head names the latest, whose outcome is looked up when a turn next asks.
"""

from __future__ import annotations

import json

from coordinator.api.v1.dispatch_pb2 import OutboxMessage
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRow, TurnRow
from coordinator.apps.threads import model
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.runtime.backoff import backoff_s
from coordinator.fleet.tasks.model import FINAL_STATES, summary_task_name
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts

RETRY_S_MIN = 60
RETRY_S_MAX = 6 * 3600
"""Bounds of the delay between a thread's failed summary task and its next one. It doubles with each failure."""


class Summaries:
    """Keeps the summaries of one shard's threads."""

    def __init__(self, context: OwnerContext, *, table: TaskTable, outbox: Outbox, transcripts: Transcripts) -> None:
        self._context = context
        self._table = table
        self._outbox = outbox
        self._transcripts = transcripts

    def add(self, tenant: Tenant, head: ThreadRow, summary: ThreadEvent, *, task: Task) -> None:
        """Store a summary, unless a change of the thread, such as a rewind or another summary, has invalidated it.

        `summary.position` is the length of the thread at the time when `task` read it.
        """
        if not _still_fits(tenant, head, summary, task):
            return
        edit = self._transcripts.begin(tenant, head)
        summary.turn = task.id
        head.thread.last_summary = self._transcripts.append(edit, summary)
        for turn in head.turns:  # They have read the history that this has shortened.
            turn.summary_arguments = ""
        self._transcripts.save(edit)

    def start_task(self, edit: ThreadEdit, turn: TurnRow, task: Task) -> None:
        """Accept the summary task that an ending turn has asked for, unless one is unfinished or has just failed."""
        head = edit.head
        name = summary_task_name(task.name)
        definition = self._context.catalog.tasks.get(name)
        # The instances of another pool must not get to read the thread by registering that name.
        if definition is None or not definition.traits.summarizes_threads or definition.pool != task.pool:
            return
        if head.is_deleting or turn.superseded_by:
            return
        previous = self._table.row(edit.tenant, head.summary_task) if head.summary_task else None
        if previous is None or previous.task.state == lifecycle.SUCCEEDED:
            head.summary_failures = 0
        elif previous.task.state in FINAL_STATES:
            delay_s = backoff_s(head.summary_failures + 1, RETRY_S_MIN, RETRY_S_MAX)
            if edit.now_ms < previous.task.finished_unix_ms + 1000 * delay_s:
                return
            head.summary_failures += 1
        else:
            return

        submission = TaskSubmission(
            name=name,
            user=edit.tenant.user,
            arguments=json.dumps({**json.loads(turn.summary_arguments), "thread": head.thread.id}),
            idempotency_key=f"{SYSTEM_PREFIX}summary/{head.sequence}/{head.thread.length}",
            is_committed=True,
        )
        submission.id = self._context.new_task_id(submission)
        head.summary_task = submission.id
        self._outbox.post(edit.tenant, OutboxMessage(submission=submission))


def check_arguments(text: str) -> None:
    """Raise InvalidRequest unless a turn may pass these arguments to the summary task."""
    try:
        is_valid = len(text) <= model.SUMMARY_ARGUMENTS_CHARS_MAX and isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        is_valid = False
    if not is_valid:
        raise InvalidRequest(f"invalid arguments {text[:100]!r} for the summary task; use a small JSON object")


def latest_before(tenant: Tenant, head: ThreadRow, position: int) -> int:
    """Return the position of the latest valid summary that summarizes only events before `position`, or 0."""
    latest = head.thread.last_summary
    while latest:
        summary = rows.read_event(tenant, head.thread.id, latest)
        if summary.covers.end <= position:
            break
        latest = summary.previous_summary
    return latest


def _still_fits(tenant: Tenant, head: ThreadRow, summary: ThreadEvent, task: Task) -> bool:
    span = summary.covers
    read_length = summary.position
    if head.sequence > task.sequence:  # The thread is newer than the task, so that may have read a deleted one.
        return False
    if summary.previous_summary != head.thread.last_summary:
        return False
    if span.start != 1 or not 1 < span.end <= read_length + 1 <= head.thread.length + 1:
        return False
    if list(span.kept) != sorted({each for each in span.kept if 0 < each < span.end}):
        return False
    for rewind in reversed(rows.read_rewinds(tenant, head.thread)):
        if rewind.position <= read_length:
            break
        if rewind.covers.start < span.end:
            return False
    unfinished = [each.position for each in head.turns if not each.superseded_by]
    return all(position >= span.end or position in span.kept for position in unfinished)
