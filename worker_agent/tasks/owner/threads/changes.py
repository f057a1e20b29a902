"""Apply the changes to threads that come with a running task's write. No I/O.

`check_changes` refuses all of a write's changes or none, before anything is written. A change without a thread's id is
for the task's own turn.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1.dispatch_pb2 import ThreadChange
from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import ThreadEvent, TurnRow, TurnUsage
from coordinator.apps.threads import model
from coordinator.common.model.clock import Clock
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.fleet.tasks.waits import WAITS_MAX
from worker_agent.tasks.owner import questions
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows, summaries
from worker_agent.tasks.owner.threads.answers import Answers
from worker_agent.tasks.owner.threads.deletion import ThreadDeletion
from worker_agent.tasks.owner.threads.refusals import Refusals
from worker_agent.tasks.owner.threads.rewinds import Rewinds
from worker_agent.tasks.owner.threads.summaries import Summaries
from worker_agent.tasks.owner.threads.transcript import Transcripts
from worker_agent.tasks.owner.threads.turns import draft_of
from worker_agent.tasks.owner.threads.withdrawals import Withdrawals

EVENT_BYTES_MAX = 4 << 20
ACCEPTED_SHARES = 2
"""The multiple of state.user_bytes_max up to which running tasks may still add events to a user's threads.

The setting itself refuses only new messages.
"""
_SIGNAL_CHARS_MAX = 128
_OPEN_CALLS_MAX = 100
_CALL_ID_CHARS_MAX = 256
_TURN_FIELDS = {
    "assistant": ("text", "tool_calls", "attachments", "is_question", "is_reset"),
    "tool": ("text", "tool_call_id", "is_error", "attachments"),
    "approval": (
        "text",
        "signal",
        "tool_calls",
        "outlasts_messages",
        "is_front_end_call",
        "takes_code",
        "expects",
        "held_call_ids",
    ),
    "answer": ("signal", "value", "sender"),
    "question": ("signal", "text", "takes_code", "expects", "unix_ms"),
    "staff_question": ("signal", "text", "expects", "unix_ms", "senders", "until_unix_ms"),
    "staff_answer": ("signal",),
    "long_history": ("value",),
}
"""The types of events that a task may send for its own turn, and the fields that it may set in each."""
_THREAD_FIELDS = {
    "assistant": (*_TURN_FIELDS["assistant"], "is_notice", "is_markdown"),
    "summary": ("text", "covers", "previous_summary", "position"),
    "reset": (),
    "verdict": ("position", "verdict"),
    "refusal": (),
    "stop": (),
    "title": ("text",),
}
"""The types of events that a task may send to any thread of its user, and the fields that it may set in each."""
_SETTABLE_FIELDS = _TURN_FIELDS | _THREAD_FIELDS


def check_changes(tenant: Tenant, task: Task, changes: Iterable[ThreadChange]) -> None:
    """Raise InvalidRequest unless a task may make some changes."""
    for change in changes:
        if change.thread:
            model.check_thread_id(change.thread)
            is_valid = change.deletes or change.event.type in _THREAD_FIELDS
        else:
            is_valid = change.event.type in _TURN_FIELDS
        needs_user = change.thread or change.event.type not in questions.STAFF_EVENT_TYPES
        if not is_valid or (needs_user and not tenant.user):
            raise InvalidRequest("the instance sent an invalid event for a thread")
        if change.event.type == "title":
            model.check_title(change.event.text)
        elif change.event.type == "long_history":
            summaries.check_arguments(change.event.value)
        if change.ByteSize() > EVENT_BYTES_MAX:
            raise PayloadTooLarge(f"an event of a thread has {change.ByteSize()} bytes; use at most {EVENT_BYTES_MAX}")
        # A task without a thread sends events too, but only to keep its questions.
        if (change.thread or task.thread) and not change.deletes:
            problem = rows.describe_fullness(tenant, ACCEPTED_SHARES)
            if problem:
                raise PayloadTooLarge(problem)


class ThreadChanges:
    """Applies the thread events and deletions in an attempt's write, once they have passed `check_changes`."""

    def __init__(
        self,
        clock: Clock,
        *,
        transcripts: Transcripts,
        summaries: Summaries,
        rewinds: Rewinds,
        refusals: Refusals,
        answers: Answers,
        withdrawals: Withdrawals,
        deletion: ThreadDeletion,
    ) -> None:
        self._clock = clock
        self._transcripts = transcripts
        self._summaries = summaries
        self._rewinds = rewinds
        self._refusals = refusals
        self._answers = answers
        self._withdrawals = withdrawals
        self._deletion = deletion

    def apply(self, attempt: OwnerAttempt, changes: Iterable[ThreadChange]) -> None:
        """Store the changes of a running task, after it has added the output and the steps of the same write."""
        for change in changes:
            if change.deletes:
                self._deletion.start(attempt.tenant, change.thread)
                continue
            event = _settable_part(change.event)
            if change.thread:
                self._change_thread(attempt, change.thread, event)
                continue
            if event.type in questions.EVENT_TYPES:
                questions.apply_event(attempt.task, event, self._clock.wall_ms())
            if event.type not in ("question", *questions.STAFF_EVENT_TYPES):  # Only the task's row keeps these.
                self._add_to_turn(attempt, event)

    def after_store(self, attempt: OwnerAttempt, changes: Iterable[ThreadChange]) -> None:
        """Cancel the turns whose approvals are out of date after a write."""
        for change in changes:
            if change.event.type in ("approval", "answer"):
                self._withdrawals.after_question(attempt.tenant, attempt.row)
                return

    def note_resident(self, attempt: OwnerAttempt, usage: TurnUsage) -> None:
        """Record that a resident program has answered an attempt's turn, with the tokens and cost that it has used."""
        self._transcripts.note_resident(attempt.tenant, attempt.task, usage)

    def _change_thread(self, attempt: OwnerAttempt, thread: str, event: ThreadEvent) -> None:
        if event.type == "assistant":
            self._say(attempt, thread, event)
            return
        tenant = attempt.tenant
        head = rows.read_head(tenant, thread)
        if head is None or head.is_deleting:
            return
        if event.type == "summary":
            self._summaries.add(tenant, head, event, task=attempt.task)
        elif event.type == "reset":
            self._rewinds.reset_for(tenant, head, attempt.task)
        elif event.type == "verdict":
            self._refusals.add_verdict_for(tenant, head, attempt.task, event)
        elif event.type == "refusal":
            self._refusals.refuse_for(tenant, head, attempt.task)
        elif event.type == "stop":
            self._rewinds.stop_for(tenant, head, attempt.task)
        else:
            self._transcripts.set_title(tenant, head, model.check_title(event.text))

    def _say(self, attempt: OwnerAttempt, thread: str, message: ThreadEvent) -> None:
        """Append an assistant message or notice that a task posts unprompted. Create the thread if needed."""
        edit = self._transcripts.begin_or_create(attempt.tenant, thread)
        if edit.head.is_deleting:
            return
        message.turn = attempt.task.id
        own_turn = next((each for each in edit.head.turns if each.id == message.turn), None)
        if message.is_notice:
            message.type = "notice"
        self._transcripts.touch(edit, title="" if message.is_notice else message.text)
        edit.head.sequence = edit.head.sequence or edit.head.updated_sequence
        position = self._transcripts.append(edit, message, own_turn)
        if own_turn is None:
            edit.head.thread.last_posted = position
        self._transcripts.save(edit)

    def _add_to_turn(self, attempt: OwnerAttempt, event: ThreadEvent) -> None:
        found = rows.find_turn(attempt.tenant, attempt.task)
        if found is None:
            return
        turn = found.turn
        edit = self._transcripts.begin(attempt.tenant, found.head)

        if event.is_question:
            found.head.thread.last_question = turn.position
        elif event.is_reset:
            turn.stored_outputs = draft_of(attempt.tenant, attempt.row, turn=turn, entry=attempt.entry).end
            attempt.entry.draft = Draft(rows.draft_id(turn), turn.stored_outputs)
        elif event.type in ("assistant", "approval"):
            # Both end the message in progress. An "assistant" event only adds tool calls and attachments to its draft.
            draft = draft_of(attempt.tenant, attempt.row, turn=turn, entry=attempt.entry)
            message = event if event.type == "assistant" else ThreadEvent(type="assistant")
            message.text = draft.text()
            message.reasoning = draft.reasoning()
            if self._transcripts.append_message(edit, message, turn=turn, draft=draft):
                attempt.entry.draft = Draft(rows.draft_id(turn), draft.end)

        has_calls = event.type == "assistant" and event.tool_calls
        if has_calls or event.type == "tool":
            turn.reported_steps = attempt.row.steps + len(attempt.unsaved.steps)
        if has_calls:
            _open_calls(turn, event)
        elif event.type == "long_history":
            turn.summary_arguments = event.value
        elif event.type == "tool":
            if event.tool_call_id in turn.open_calls:
                turn.open_calls.remove(event.tool_call_id)
            self._transcripts.append(edit, event, turn)
        elif event.type == "approval":
            position = self._transcripts.append(edit, event, turn)
            turn.untaken_answers.pop(event.signal, None)  # The handler has abandoned that wait.
            if len(turn.approvals) < WAITS_MAX and not turn.superseded_by:
                turn.approvals[event.signal[:_SIGNAL_CHARS_MAX]] = position
        elif event.type == "answer":
            self._answers.on_wait_end(edit, turn, event)
        self._transcripts.save(edit)


def _open_calls(turn: TurnRow, message: ThreadEvent) -> None:
    """Remember a message's tool calls, within limits that keep the thread's head small."""
    calls = message.tool_calls[:_OPEN_CALLS_MAX]
    turn.open_calls[:] = [each.id for each in calls if len(each.id) <= _CALL_ID_CHARS_MAX]


def _settable_part(sent: ThreadEvent) -> ThreadEvent:
    fields = {name: getattr(sent, name) for name in _SETTABLE_FIELDS[sent.type]}
    if not sent.HasField("expects"):  # Passing its default would set it.
        fields.pop("expects", None)
    event = ThreadEvent(type=sent.type, **fields)
    event.DiscardUnknownFields()
    return event
