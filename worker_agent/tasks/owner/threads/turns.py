"""Record the start and the end of a thread's turns. No I/O.

A thread's head lists a turn from the write that accepts its task until the write that ends that task.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import TASK_STATE_CANCELLED, TASK_STATE_SUCCEEDED, JournalEntry, Task, TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRow, TurnRow
from coordinator.apps.threads import model
from coordinator.apps.threads.controls import ControlKind
from coordinator.apps.threads.regeneration import NAMES_VERSION_MIN
from coordinator.common.model.errors import Overloaded, QueueFull
from coordinator.features.blobs.reference import parse_reference
from coordinator.fleet.tasks.model import chat_error, state_name
from worker_agent.cluster.state.writes import Accept, Refuse
from worker_agent.tasks.owner import drafts
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.live import LiveTask, OwnerAttempt
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import effects, rows
from worker_agent.tasks.owner.threads.refusals import Refusals
from worker_agent.tasks.owner.threads.summaries import Summaries
from worker_agent.tasks.owner.threads.transcript import Transcripts

WITHDRAWN_ERROR = ("withdrawn", "a later message has withdrawn its request for approval")
"""The error code and text in the `end` event of a turn whose approval request a later message has withdrawn."""


class Turns:
    """Opens and closes the turns of one shard's threads."""

    def __init__(
        self, transcripts: Transcripts, *, summaries: Summaries, refusals: Refusals, cluster_version: Callable[[], int]
    ) -> None:
        self._transcripts = transcripts
        self._summaries = summaries
        self._refusals = refusals
        self._cluster_version = cluster_version

    def begin(
        self,
        tenant: Tenant,
        row: TaskRow,
        message: ThreadEvent,
        *,
        replaces: int = 0,
        control: ControlKind | None = None,
    ) -> None:
        """Store the message of a task that has passed `check_post`, and has its sequence number.

        `replaces` is the position of the message that it edits or regenerates, or 0.
        """
        task = row.task
        edit = self._transcripts.begin_or_create(tenant, task.thread)
        head = edit.head
        head.sequence = head.sequence or task.sequence
        head.thread.task = head.thread.task or task.name
        self._transcripts.touch(edit, title="" if control else message.text or message.attachments[0].filename)
        event = ThreadEvent(type="user", id=message.id, text=message.text, attachments=message.attachments)
        event.DiscardUnknownFields()
        if message.argument_names and self._cluster_version() >= NAMES_VERSION_MIN:
            event.argument_names.extend(message.argument_names)
        position = head.thread.length + 1
        task.thread_position = position
        if control:
            event.control = control
        else:
            head.thread.last_turn = position  # That makes the earlier approvals out of date.
        if control == "stop":
            head.thread.last_question = 0
        head.thread.last_posted = position
        is_unchecked = row.traits.is_guarded and not control
        turn = head.turns.add(id=task.id, position=position, last_message=position, is_unchecked=is_unchecked)
        self._transcripts.append(edit, event, turn)
        if replaces:
            self._refusals.keep_verdict(edit, turn, event, replaces=replaces, task=task.name)
        self._transcripts.save(edit)

    def reopen(self, tenant: Tenant, task: Task) -> None:
        """Let a dead letter that is redriven write to its thread again. It must not be superseded."""
        if not rows.has_turn(tenant, task):
            return
        edit = self._transcripts.begin_or_create(tenant, task.thread)
        edit.head.turns.add(
            id=task.id,
            position=task.thread_position,
            stored_outputs=task.outputs,
            last_message=edit.head.thread.length,
        )
        self._transcripts.save(edit)

    def end(self, tenant: Tenant, row: TaskRow, entry: LiveTask | None) -> None:
        """Close a finished task's turn: store its remaining streamed text, any string result, and the `end` event."""
        task = row.task
        found = rows.find_turn(tenant, task)
        if found is None:
            return
        turn = found.turn
        edit = self._transcripts.begin(tenant, found.head)
        if task.taker_id:  # The answer is part of the turn that took it.
            draft = Draft(rows.draft_id(turn), 0)
        else:
            draft = draft_of(tenant, row, turn=turn, entry=entry)
        message = _last_message(tenant, task, turn=turn, draft=draft)
        # Whoever has stopped a turn does not want half of its reply afterwards.
        is_stopped = task.state == TASK_STATE_CANCELLED
        self._transcripts.append_message(edit, message, turn=turn, draft=draft, is_sent=not is_stopped)
        # An unchecked turn succeeds only if a version of the app without the guard has run it.
        if turn.is_unchecked and task.state != TASK_STATE_SUCCEEDED:
            self._refusals.refuse(edit, turn, is_automatic=True)

        error_code, error_text = WITHDRAWN_ERROR if turn.is_withdrawn else chat_error(task)
        end = ThreadEvent(
            type="end",
            state=state_name(task.state),
            error_code=error_code,
            text=error_text,
            taker=task.taker_id,
            finish_reason=task.finish_reason,
            elapsed_ms=max(0, edit.now_ms - task.submitted_unix_ms),
        )
        if turn.open_calls and turn.reported_steps:
            end.step_names.extend(effects.finished_steps(tenant, row, after=turn.reported_steps))
        if self._cluster_version() >= model.EFFECTS_VERSION_MIN:
            effects.add_turn(end, row)
        if task.tokens or task.cost_usd or task.unpriced_calls or turn.HasField("resident_usage"):
            end.usage.tokens = task.tokens + turn.resident_usage.tokens
            end.usage.output_tokens = task.output_tokens + turn.resident_usage.output_tokens
            end.usage.cost_usd = task.cost_usd + turn.resident_usage.cost_usd
            end.usage.unpriced_calls = task.unpriced_calls + turn.resident_usage.unpriced_calls
        self._transcripts.append(edit, end, turn)
        if turn.summary_arguments:
            self._summaries.start_task(edit, turn, task)
        found.head.turns.remove(turn)
        self._transcripts.save(edit)


def check_post(tenant: Tenant, head: ThreadRow | None, submission: TaskSubmission) -> Accept | None:
    """Check that a thread has room for a turn, and return the write that keeps its attachments, if it has any.

    Raises:
        CoordinatorError: The turn is refused.
    """
    thread = submission.thread
    if head and head.is_deleting:
        raise Overloaded(f"thread {thread!r} is being deleted; try again", retry_after_s=0.5)
    if head and len(head.turns) >= model.OPEN_TURNS_MAX:
        problem = f"thread {thread!r} has {len(head.turns)} unfinished turns; wait for them, or stop them"
        raise QueueFull(problem, is_user_limit=True)
    problem = rows.describe_fullness(tenant, shares=1)
    if problem:
        raise QueueFull(problem, is_user_limit=True)

    names: dict[str, bytes] = {}
    for attachment in submission.message.attachments:
        blob = parse_reference(attachment.reference)
        if blob:
            names[model.attachment_key(thread, blob)] = str(blob).encode()
    if not names:
        return None
    verdict = tenant.evaluate([Mutation(key=key, put=value) for key, value in names.items()])
    if isinstance(verdict, Accept):
        return verdict
    if isinstance(verdict, Refuse):
        raise verdict.error
    raise Overloaded("the user's state is busy; try again", retry_after_s=0.1)


def draft_of(tenant: Tenant, row: TaskRow, *, turn: TurnRow, entry: LiveTask | None) -> Draft:
    """Return a turn's message in progress. It is built from the task's output, unless `entry` has it cached."""
    if entry and entry.draft:
        return entry.draft
    draft = Draft(rows.draft_id(turn), turn.stored_outputs)
    while page := journal.read_outputs(tenant, row, after=draft.end):
        draft.add(page)
    if entry:
        if entry.attempt:
            draft.add(entry.attempt.unsaved.outputs)
        entry.draft = draft
    return draft


def add_to_draft(attempt: OwnerAttempt, outputs: Iterable[JournalEntry]) -> None:
    """Add to a running turn's draft. Call it before the outputs join `attempt.unsaved`, or they count twice."""
    draft = attempt.entry.draft
    if draft is None:
        found = rows.find_turn(attempt.tenant, attempt.task)
        if found is None:
            return
        draft = draft_of(attempt.tenant, attempt.row, turn=found.turn, entry=attempt.entry)
    draft.add(outputs)


def _last_message(tenant: Tenant, task: Task, *, turn: TurnRow, draft: Draft) -> ThreadEvent:
    """Return a finished turn's last message: its draft, and any returned text that it has not already streamed."""
    message = ThreadEvent(type="assistant", text=draft.text(), reasoning=draft.reasoning())
    returned = _returned_text(task)
    if returned:
        previous = rows.read_event(tenant, task.thread, turn.last_message).text if turn.stored_chars else ""
        message.text = drafts.with_result(message.text, returned, last_message=previous, stored_chars=turn.stored_chars)
    return message


def _returned_text(task: Task) -> str:
    """Return a task's result if it is a string, a placeholder if the result is stored as a blob, or else ""."""
    if task.result.startswith('"'):
        try:
            return msgspec.json.decode(task.result, type=str)
        except msgspec.DecodeError:  # An instance can send anything.
            return ""
    if parse_reference(task.result):
        return f"[The result of task {task.id} is too long to show here.]"
    return ""
