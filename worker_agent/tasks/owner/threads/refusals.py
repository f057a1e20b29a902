"""Store the verdicts of guards, and keep a turn from every model if its message has not passed. No I/O.

If a task has a guard, its turn is *unchecked* until the verdict is stored, and other tasks do not read it. Otherwise a
user could get any text into the history, by stopping its turn or by sending a second message before the guard has
answered. A regenerated message keeps its verdict, or a user could try until a guard's model makes a mistake.
"""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import GuardVerdict, RewindsRow, ThreadEvent, ThreadRow, TurnRow
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts, title_from


class Refusals:
    """Stores guards' verdicts on users' messages, and marks the refused turns, which no model may then read."""

    def __init__(self, *, table: TaskTable, transcripts: Transcripts) -> None:
        self._table = table
        self._transcripts = transcripts

    def add_verdict_for(self, tenant: Tenant, head: ThreadRow, task: Task, sent: ThreadEvent) -> None:
        """Store a guard's verdict on its task's own message, or on one that the task has taken."""
        edit = self._transcripts.begin(tenant, head)
        sent.verdict.task = task.name
        for turn in self._turns_of(tenant, head, task):
            if turn.position == sent.position:
                self._add_verdict(edit, turn, sent.verdict)
        self._transcripts.save(edit)

    def keep_verdict(self, edit: ThreadEdit, turn: TurnRow, message: ThreadEvent, *, replaces: int, task: str) -> None:
        """Copy the guard's verdict from the message at position `replaces` to a new message with the same content."""
        earlier = rows.read_event(edit.tenant, edit.head.thread.id, replaces)
        is_same = earlier.text == message.text and earlier.attachments == message.attachments
        has_other_guard = turn.is_unchecked and earlier.verdict.task != task
        if earlier.HasField("verdict") and is_same and not has_other_guard:
            self._add_verdict(edit, turn, earlier.verdict)

    def _add_verdict(self, edit: ThreadEdit, turn: TurnRow, verdict: GuardVerdict) -> None:
        head = edit.head
        message = rows.read_event(edit.tenant, head.thread.id, turn.position)
        if message.HasField("verdict"):
            return
        message.verdict.CopyFrom(verdict)
        edit.replace_event(message)
        turn.is_unchecked = False
        if verdict.refusal:
            self.refuse(edit, turn)
        elif verdict.HasField("text") and head.title_position == turn.position:
            head.thread.title = title_from(verdict.text)

    def refuse_for(self, tenant: Tenant, head: ThreadRow, task: Task) -> None:
        """Mark a task's turn and the messages that it has taken as refused, for a guard of its agent framework."""
        edit = self._transcripts.begin(tenant, head)
        for turn in self._turns_of(tenant, head, task):
            self.refuse(edit, turn)
        self._transcripts.save(edit)

    def refuse(self, edit: ThreadEdit, turn: TurnRow, *, is_automatic: bool = False) -> None:
        """Store the refusal of an unfinished turn, unless it has one."""
        head = edit.head
        if turn.position in rows.read_refusals(edit.tenant, head.thread):
            return
        position = self._transcripts.append(edit, ThreadEvent(type="refusal", is_automatic=is_automatic), turn)
        edit.add_to_index(RewindsRow(refusals={turn.position: position}))
        head.thread.last_refusal = position
        if head.title_position == turn.position:  # A list of threads or a search could give it to a model.
            head.thread.title = ""
            head.title_position = 0

    def _turns_of(self, tenant: Tenant, head: ThreadRow, task: Task) -> Iterator[TurnRow]:
        """Yield a task's own turn, and each turn whose message it has taken."""
        for turn in head.turns:
            row = self._table.row(tenant, turn.id)
            is_taken = row is not None and row.task.taker_id == task.id
            if turn.id == task.id or is_taken:
                yield turn
