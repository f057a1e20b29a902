"""Apply the changes to threads that come with a running task's write. Pure.

`check_changes` refuses all of a write's changes or none, before anything is written. A change without a thread's id is
for the task's own turn.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1.dispatch_pb2 import ThreadChange
from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.common.model.clock import Clock
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.features.tasks.waits import WAITS_MAX
from coordinator.features.threads import model
from worker_agent.tasks.owner import questions
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.deletion import ThreadDeletion
from worker_agent.tasks.owner.threads.transcript import Transcripts
from worker_agent.tasks.owner.threads.turns import draft_of

EVENT_BYTES_MAX = 4 << 20
ACCEPTED_SHARES = 2
"""state.user_bytes_max refuses only new messages. The turns that were accepted may grow to so many times that."""
_SIGNAL_CHARS_MAX = 128
_SETTABLE_FIELDS = {
    "assistant": ("text", "tool_calls", "attachments"),
    "tool": ("text", "tool_call_id", "is_error"),
    "approval": ("text", "signal", "tool_calls"),
    "answer": ("signal", "value", "sender"),
    "question": ("signal", "text"),
}
"""The types of events that a task may add, and the fields that it may set in each."""


def check_changes(home: Home, task: Task, changes: Iterable[ThreadChange]) -> None:
    """Raise InvalidRequest unless a task may make some changes."""
    for change in changes:
        if change.thread:
            model.check_thread_id(change.thread)
            is_valid = change.deletes or change.event.type == "assistant"
        else:
            is_valid = change.event.type in _SETTABLE_FIELDS
        if not is_valid or not home.user:
            raise InvalidRequest("the instance sent an invalid event for a thread")
        if change.ByteSize() > EVENT_BYTES_MAX:
            raise PayloadTooLarge(f"an event of a thread has {change.ByteSize()} bytes; use at most {EVENT_BYTES_MAX}")
        # A task without a thread sends events too, but only to keep its questions.
        if (change.thread or task.thread) and not change.deletes:
            problem = rows.describe_fullness(home, ACCEPTED_SHARES)
            if problem:
                raise PayloadTooLarge(problem)


class ThreadChanges:
    """Applies checked changes."""

    def __init__(self, clock: Clock, *, transcripts: Transcripts, deletion: ThreadDeletion) -> None:
        self._clock = clock
        self._transcripts = transcripts
        self._deletion = deletion

    def apply(self, attempt: OwnerAttempt, changes: Iterable[ThreadChange]) -> None:
        """Store the changes of a running task, after it has added the output of the same write."""
        for change in changes:
            if change.deletes:
                self._deletion.start(attempt.home, change.thread)
                continue
            event = _settable_part(change.event)
            if change.thread:
                self._say(attempt, change.thread, event)
                continue
            if event.type in questions.EVENT_TYPES:
                questions.apply_event(attempt.task, event, self._clock.wall_ms())
            if event.type != "question":  # Only the task's row keeps these.
                self._add_to_turn(attempt, event)

    def _say(self, attempt: OwnerAttempt, thread: str, message: ThreadEvent) -> None:
        """Add a message that nobody has asked for."""
        edit = self._transcripts.begin_or_create(attempt.home, thread)
        if edit.head.is_deleting:
            return
        self._transcripts.touch(edit, title=message.text)
        edit.head.sequence = edit.head.sequence or edit.head.updated_sequence
        self._transcripts.append(edit, message, attempt.task.id)
        self._transcripts.save(edit)

    def _add_to_turn(self, attempt: OwnerAttempt, event: ThreadEvent) -> None:
        found = rows.find_turn(attempt.home, attempt.task)
        if found is None:
            return
        turn = found.turn
        edit = self._transcripts.begin(attempt.home, found.head)

        # Both end the message in progress. An "assistant" event only adds tool calls and attachments to its draft.
        if event.type in ("assistant", "approval"):
            draft = draft_of(attempt.home, attempt.row, turn=turn, entry=attempt.entry)
            message = event if event.type == "assistant" else ThreadEvent(type="assistant")
            message.text = draft.text()
            message.reasoning = draft.reasoning()
            if self._transcripts.append_message(edit, message, turn=turn, draft=draft):
                attempt.entry.draft = Draft(rows.draft_id(turn), draft.end)

        if event.type == "tool":
            self._transcripts.append(edit, event, turn.id)
        elif event.type == "approval":
            position = self._transcripts.append(edit, event, turn.id)
            if len(turn.approvals) < WAITS_MAX:
                turn.approvals[event.signal[:_SIGNAL_CHARS_MAX]] = position
        elif event.type == "answer" and event.signal in turn.approvals:  # Other answers are not the thread's business.
            event.approval_id = rows.event_id(turn.id, turn.approvals.pop(event.signal))
            self._transcripts.append(edit, event, turn.id)
        self._transcripts.save(edit)


def _settable_part(sent: ThreadEvent) -> ThreadEvent:
    fields = {name: getattr(sent, name) for name in _SETTABLE_FIELDS[sent.type]}
    event = ThreadEvent(type=sent.type, **fields)
    event.DiscardUnknownFields()
    return event
