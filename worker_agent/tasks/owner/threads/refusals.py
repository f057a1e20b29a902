"""Keep a turn from every model, because a guard has refused its message or has not passed it. Pure.

The turn of a guarded task is *unchecked* until its handler accepts the message, and other tasks do not read it.
Otherwise a user could get any text into the history, by stopping its turn or by sending a second message before the
guard has answered. A turn that stores a reply or succeeds has got past its guard, so that counts as accepting.
"""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import RewindsRow, ThreadEvent, ThreadRow, TurnRow
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts


class Refusals:
    """Accepts and refuses turns in the threads of one shard."""

    def __init__(self, *, table: TaskTable, transcripts: Transcripts) -> None:
        self._table = table
        self._transcripts = transcripts

    def accept_for(self, home: Home, head: ThreadRow, task: Task) -> None:
        """Let other tasks read a handler's messages. One that has been refused stays so."""
        for turn in self._turns_of(home, head, task):
            turn.is_unchecked = False
        self._transcripts.save(self._transcripts.begin(home, head))

    def refuse_for(self, home: Home, head: ThreadRow, task: Task) -> None:
        """Refuse a handler's messages."""
        edit = self._transcripts.begin(home, head)
        for turn in self._turns_of(home, head, task):
            self.refuse(edit, turn)
        self._transcripts.save(edit)

    def refuse(self, edit: ThreadEdit, turn: TurnRow, *, is_automatic: bool = False) -> None:
        """Store the refusal of an unfinished turn, unless it has one."""
        head = edit.head
        if turn.position in rows.read_refusals(edit.home, head.thread):
            return
        position = self._transcripts.append(edit, ThreadEvent(type="refusal", is_automatic=is_automatic), turn)
        edit.add_to_index(RewindsRow(refusals={turn.position: position}))
        head.thread.last_refusal = position
        if head.title_position == turn.position:  # A list of threads or a search could give it to a model.
            head.thread.title = ""
            head.title_position = 0

    def _turns_of(self, home: Home, head: ThreadRow, task: Task) -> Iterator[TurnRow]:
        """Yield a task's own turn, and each turn whose message it has taken."""
        for turn in head.turns:
            row = self._table.row(home, turn.id)
            is_taken = row is not None and row.task.taker_id == task.id
            if turn.id == task.id or is_taken:
                yield turn
