"""Record the answers to a thread's approvals. No I/O.

Invariant: the write that stores an answer's signal also closes its approval. The handler may take the signal much
later, because its pool is full or its task is paused. Until then the thread must not look as if the user could still
decide.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task, TaskSignal
from coordinator.api.v1.thread_pb2 import ThreadEvent, TurnRow
from worker_agent.tasks.owner import questions
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts


class Answers:
    """Closes the approvals of one shard's threads."""

    def __init__(self, transcripts: Transcripts) -> None:
        self._transcripts = transcripts

    def on_signal(self, tenant: Tenant, task: Task, signal: TaskSignal) -> None:
        """Close the approvals of the wait that a signal answers, if any. Call it before the task's row changes."""
        question = questions.find_unanswered(task, signal.name)
        found = rows.find_turn(tenant, task) if question else None
        if question is None or found is None or signal.name not in found.turn.approvals:
            return
        turn = found.turn
        edit = self._transcripts.begin(tenant, found.head)
        for name in question.signals:  # Those of one `ctx.select` are alternatives.
            if name not in turn.approvals:
                continue
            answer = ThreadEvent(type="answer", signal=name)
            if name == signal.name:
                answer.value = signal.value
                answer.sender = signal.sender
            turn.untaken_answers[name] = self._close(edit, turn, answer)
        self._transcripts.save(edit)

    def on_wait_end(self, edit: ThreadEdit, turn: TurnRow, answer: ThreadEvent) -> None:
        """Store a handler's "answer" event, unless the thread says the same already or has no approval for it."""
        if answer.signal in turn.approvals:
            self._close(edit, turn, answer)
        elif answer.signal in turn.untaken_answers:
            shown = rows.read_event(edit.tenant, edit.head.thread.id, turn.untaken_answers.pop(answer.signal))
            if shown.value != answer.value:  # The wait's time was up, or a child had ended it, before the signal came.
                answer.approval_id = shown.approval_id
                self._transcripts.append(edit, answer, turn)

    def _close(self, edit: ThreadEdit, turn: TurnRow, answer: ThreadEvent) -> int:
        answer.approval_id = rows.event_id(turn.id, turn.approvals.pop(answer.signal))
        return self._transcripts.append(edit, answer, turn)
