"""Keep a turn from every model, because a guard has refused its message or has not passed it. Pure.

A guard is the first thing that its handler does, so a turn that has begun to reply has passed. Until then, the turn of
a guarded task is *unchecked*, and other tasks do not read it. Otherwise a user could get any text into the history, by
stopping its turn or by sending a second message before the guard has answered.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import RewindsRow, ThreadEvent, ThreadRow, TurnRow
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts


class Refusals:
    """Refuses turns in the threads of one shard."""

    def __init__(self, *, table: TaskTable, transcripts: Transcripts) -> None:
        self._table = table
        self._transcripts = transcripts

    def refuse_for(self, home: Home, head: ThreadRow, task: Task) -> None:
        """Refuse a handler's own turn, and each turn whose message it has taken."""
        edit = self._transcripts.begin(home, head)
        for turn in head.turns:
            row = self._table.row(home, turn.id)
            is_taken = row is not None and row.task.taker_id == task.id
            if turn.id == task.id or is_taken:
                self.refuse(edit, turn)
        self._transcripts.save(edit)

    def refuse(self, edit: ThreadEdit, turn: TurnRow, *, is_unchecked: bool = False) -> None:
        """Store the refusal of an unfinished turn, unless it has one."""
        head = edit.head
        if turn.position in rows.read_refusals(edit.home, head.thread):
            return
        position = self._transcripts.append(edit, ThreadEvent(type="refusal", is_unchecked=is_unchecked), turn)
        edit.add_to_index(RewindsRow(refusals={turn.position: position}))
        head.thread.last_refusal = position
        if head.title_position == turn.position:  # A list of threads or a search could give it to a model.
            head.thread.title = ""
            head.title_position = 0
