"""Write, read and delete the threads of a home. Pure. coordinator/features/threads/model.py lists the rows.

1. An event shares the write of what it reports: the acceptance of a turn, a step, a wait, or the turn's end. So a
   replay never repeats one, and none is lost with a cancelled or failed turn.
2. Events never change, and each has a row of its own. No operation's cost depends on the length of the thread.
3. The assistant's text comes only from the turn's draft (drafts.py), and from the string that it returns.
4. In a channel's thread, the write that stores an event for the user also accepts the task that delivers it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from coordinator.api.v1.dispatch_pb2 import Letter, ThreadChange
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import JournalEntry, Task, TaskSubmission
from coordinator.api.v1.thread_pb2 import (
    Thread,
    ThreadEvent,
    ThreadList,
    ThreadListRange,
    ThreadPage,
    ThreadRange,
    ThreadRow,
    ThreadTotals,
    TurnRow,
)
from coordinator.common.model.errors import InvalidRequest, Overloaded, PayloadTooLarge, QueueFull
from coordinator.common.model.keys import SYSTEM_PREFIX, TIMER_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.features.blobs.reference import NAME_PREFIX, parse_reference
from coordinator.features.tasks.model import new_task_id, state_name, user_error
from coordinator.features.tasks.waits import WAITS_MAX
from coordinator.features.threads import model
from coordinator.features.threads.model import EVENTS, HEAD, RECENT, TOTALS
from worker_agent.data.state.writes import Accept, Refuse
from worker_agent.tasks.owner import drafts, letters, questions
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.rows import OUTPUTS, PAGE_BYTES, PAGE_ROWS, Home

if TYPE_CHECKING:
    from worker_agent.tasks.owner.serial import LiveTask

EVENT_BYTES_MAX = 4 << 20
ACCEPTED_SHARES = 2
"""state.user_bytes_max refuses only new messages. The turns that were accepted may grow to so many times that."""
DELETION_RETRY_MS = 200
"""How long a deletion waits for cancelled turns to stop."""
_DELETED_STATE_KEYS = 50

# The fields that a task may set in each type of event.
_FIELDS = {
    "assistant": ("text", "tool_calls", "attachments"),
    "tool": ("text", "tool_call_id", "is_error"),
    "approval": ("text", "signal", "tool_calls"),
    "answer": ("signal", "value", "sender"),
    "question": ("signal", "text"),
}


def read_head(home: Home, thread: str) -> ThreadRow | None:
    """Return a thread's row, even if it is being deleted."""
    value = None if home.generation.is_erasing else home.get(HEAD + thread)
    return ThreadRow.FromString(value) if value else None


def follower_key(thread: str) -> str:
    """Return a thread's key in `Home.followers`. No task has such an id."""
    return f"/{thread}"


class _ThreadEdit:
    """One change of a thread, which creates it if necessary. Call `save` at the end."""

    def __init__(self, home: Home, thread: str, head: ThreadRow | None) -> None:
        self.home, self.now_ms = home, home.owner.clock.wall_ms()
        self._totals = ThreadTotals.FromString(home.get(TOTALS) or b"")
        self.head = head or ThreadRow(thread=Thread(id=thread, created_unix_ms=self.now_ms))
        if head is None:
            self._totals.rows += 2
            self._totals.bytes += model.head_bytes(thread)

    def touch(self, title: str) -> None:
        """Move the thread to the top of the list, and give it a title if it has none."""
        head, thread = self.head, self.head.thread
        if head.updated_sequence:
            self.home.put(model.recent_key(thread.id, head.updated_sequence), None)
        head.updated_sequence, thread.updated_unix_ms = self.home.owner.next_sequence(self.now_ms), self.now_ms
        self.home.put(model.recent_key(thread.id, head.updated_sequence), b"")
        thread.title = thread.title or " ".join(title[: 4 * model.TITLE_CHARS].split())[: model.TITLE_CHARS]

    def append(self, event: ThreadEvent, turn: str) -> int:
        """Store an event, and return its position."""
        thread = self.head.thread
        event.position = thread.length = thread.length + 1
        event.turn, event.unix_ms, event.id = turn, self.now_ms, event.id or f"{turn}.{event.position}"
        self.home.put(key := model.event_key(thread.id, event.position), value := event.SerializeToString())
        self._totals.rows += 1
        self._totals.bytes += model.row_bytes(key, value)
        if name := self.home.owner.context.delivery_tasks.get(thread.id):
            self._deliver(name, event)
        return event.position

    def _deliver(self, name: str, event: ThreadEvent) -> None:
        is_message = event.type == "assistant" and (event.text.strip() or event.attachments)
        is_failure = event.type == "end" and event.state in ("failed", "expired") and not event.taker
        if is_message or is_failure or event.type == "approval":
            arguments = msgspec.json.encode({"position": event.position, "event_id": event.id}).decode()
            task = TaskSubmission(name=name, user=self.home.user, arguments=arguments, is_committed=True)
            task.idempotency_key, task.deadline_s = f"{SYSTEM_PREFIX}{arguments}", model.CHANNEL_DEADLINE_S
            task.id = new_task_id(task, self.home.owner.context.grants.keys().task_id_key)
            letters.post(self.home, Letter(submission=task))

    def finish_message(self, turn: TurnRow, entry: LiveTask | None, draft: Draft, message: ThreadEvent) -> None:
        """Store a turn's next message unless it is empty, and start a new draft."""
        if message.text or message.reasoning or message.tool_calls:
            message.id, turn.stored_outputs = draft.id, draft.end
            turn.last_message = self.append(message, turn.id)
            turn.stored_chars += len(drafts.without_spaces(message.text))
            if entry:
                entry.draft = Draft(draft_id(turn), draft.end)

    def save(self) -> None:
        """Store the thread's own row, and tell its followers."""
        self.home.put(HEAD + self.head.thread.id, self.head.SerializeToString())
        self.home.put(TOTALS, self._totals.SerializeToString())
        self.home.owner.notify(self.home, follower_key(self.head.thread.id))


def draft_id(turn: TurnRow) -> str:
    """Return the id of a turn's next message."""
    return f"{turn.id}.m{turn.last_message}"


def draft_of(home: Home, row: TaskRow, turn: TurnRow, entry: LiveTask | None) -> Draft:
    """Return a turn's draft. It is read from the task's output unless its entry has it."""
    if entry and entry.draft:
        return entry.draft
    draft = Draft(draft_id(turn), turn.stored_outputs)
    while page := home.read_log(row, OUTPUTS, draft.end):
        draft.add(map(JournalEntry.FromString, page))
    if entry:
        draft.add(entry.attempt.outputs if entry.attempt else ())
        entry.draft = draft
    return draft


def _open_turn(home: Home, task: Task) -> tuple[ThreadRow, TurnRow] | None:
    head = read_head(home, task.thread)
    return next(((head, each) for each in head.turns if each.id == task.id), None) if head else None


def current_turn(home: Home, task: Task) -> TurnRow | None:
    """Return what a task's thread keeps about it, unless it has ended."""
    return found[1] if (found := _open_turn(home, task)) else None


def open_approval(home: Home, task: Task, signal: str) -> str:
    """Return the id of a task's open approval for a signal, or ""."""
    turn = current_turn(home, task) if task.thread else None
    return f"{turn.id}.{turn.approvals[signal]}" if turn and signal in turn.approvals else ""


# Turns


def check_post(home: Home, submission: TaskSubmission) -> Accept | None:
    """Return the write that keeps a new message's attachments, if it has any. Raises CoordinatorError."""
    thread = submission.thread
    if (head := read_head(home, thread)) and head.is_deleting:
        raise Overloaded(f"thread {thread!r} is being deleted; try again", retry_after_s=0.5)
    if head and len(head.turns) >= model.OPEN_TURNS_MAX:
        problem = f"thread {thread!r} has {len(head.turns)} unfinished turns; wait for them, or stop them"
        raise QueueFull(problem, is_user_limit=True)
    if problem := _fullness(home, 1):
        raise QueueFull(problem, is_user_limit=True)
    stored = filter(None, (parse_reference(each.reference) for each in submission.message.attachments))
    names = {model.attachment_key(thread, each): str(each).encode() for each in stored}
    if not names:
        return None
    mutations = [Mutation(key=key, put=value) for key, value in names.items()]
    verdict = home.evaluate(WriteRequest(user=home.name, mutations=mutations, include_hidden=True))
    if isinstance(verdict, Accept):
        return verdict
    raise verdict.error if isinstance(verdict, Refuse) else Overloaded("the user's state is busy; try again", 0.1)


def _fullness(home: Home, shares: int) -> str:
    """Explain that a user's threads fill so many times their limit, or return ""."""
    used_bytes = ThreadTotals.FromString(home.get(TOTALS) or b"").bytes
    if used_bytes < shares * (bytes_max := home.owner.context.state_settings.user_bytes_max):
        return ""
    return (
        f"the threads of user {home.user!r} hold {used_bytes} bytes, and the limit is {bytes_max} "
        "(state.user_bytes_max); delete some"
    )


def begin_turn(home: Home, task: Task, message: ThreadEvent) -> None:
    """Store the message of a task that has passed `check_post`, and has its sequence."""
    transcript = _ThreadEdit(home, task.thread, read_head(home, task.thread))
    head = transcript.head
    head.sequence, head.thread.task = head.sequence or task.sequence, head.thread.task or task.name
    transcript.touch(message.text or message.attachments[0].filename)
    event = ThreadEvent(type="user", id=message.id, text=message.text, attachments=message.attachments)
    event.DiscardUnknownFields()
    task.thread_position = position = transcript.append(event, task.id)
    head.turns.add(id=task.id, position=position, last_message=position)
    transcript.save()


def has_turn(home: Home, task: Task) -> bool:
    """Return False if a task's thread has been deleted since it was accepted."""
    head = read_head(home, task.thread)
    return head is not None and not head.is_deleting and head.sequence <= task.sequence


def reopen_turn(home: Home, task: Task) -> None:
    """Let a dead letter that is redriven write to its thread again."""
    if has_turn(home, task):
        transcript = _ThreadEdit(home, task.thread, read_head(home, task.thread))
        turn = transcript.head.turns.add(id=task.id, position=task.thread_position, stored_outputs=task.outputs)
        turn.last_message = transcript.head.thread.length
        transcript.save()


def add_outputs(entry: LiveTask, row: TaskRow, outputs: Iterable[JournalEntry]) -> None:
    """Add to a running turn's draft, before its attempt takes the outputs."""
    if entry.draft is None and (turn := current_turn(entry.home, row.task)):
        draft_of(entry.home, row, turn, entry)
    if entry.draft:
        entry.draft.add(outputs)


def end_turn(home: Home, row: TaskRow, entry: LiveTask | None) -> None:
    """Store what a finished task has left of its draft, the string that it has returned, and its end."""
    if (found := _open_turn(home, task := row.task)) is None:
        return
    (head, turn), returned = found, ""
    transcript = _ThreadEdit(home, task.thread, head)
    draft = Draft(draft_id(turn), 0) if task.taker_id else draft_of(home, row, turn, entry)
    text, reasoning = draft.joined()
    if task.result.startswith('"'):
        with suppress(msgspec.DecodeError):
            returned = msgspec.json.decode(task.result, type=str)
    elif parse_reference(task.result):
        returned = f"[The result of task {task.id} is too long to show here.]"
    if returned:
        last = _read_event(home, task.thread, turn.last_message) if turn.stored_chars else ThreadEvent()
        text = drafts.with_result(text, returned, last.text, turn.stored_chars)
    transcript.finish_message(turn, None, draft, ThreadEvent(type="assistant", text=text, reasoning=reasoning))
    code, message = user_error(task)
    end = ThreadEvent(type="end", state=state_name(task.state), error_code=code, text=message, taker=task.taker_id)
    end.finish_reason = task.finish_reason
    transcript.append(end, task.id)
    head.turns.remove(turn)
    transcript.save()


def check_changes(home: Home, task: Task, changes: Sequence[ThreadChange]) -> None:
    """Raise InvalidRequest unless a task may make some changes."""
    for change in changes:
        if change.thread:
            model.check_thread_id(change.thread)
        is_known = (
            (change.event.type == "assistant" or change.deletes) if change.thread else change.event.type in _FIELDS
        )
        if not is_known or not home.user:
            raise InvalidRequest("the instance sent an invalid event for a thread")
        if change.ByteSize() > EVENT_BYTES_MAX:
            raise PayloadTooLarge(f"an event of a thread has {change.ByteSize()} bytes; use at most {EVENT_BYTES_MAX}")
        if (change.thread or task.thread) and not change.deletes and (problem := _fullness(home, ACCEPTED_SHARES)):
            raise PayloadTooLarge(problem)


def apply_changes(entry: LiveTask, row: TaskRow, changes: Iterable[ThreadChange]) -> None:
    """Store the checked changes of a running task, after it has added the output of the same write."""
    home, task = entry.home, row.task
    for change in changes:
        if change.deletes:
            start_deletion(home, change.thread)
            continue
        event = ThreadEvent(type=(kind := change.event.type))
        event.MergeFrom(ThreadEvent(**{name: getattr(change.event, name) for name in _FIELDS[kind]}))
        event.DiscardUnknownFields()
        if change.thread:
            _say(home, change.thread, event, task.id)
            continue
        if kind in questions.EVENT_TYPES:
            questions.apply_event(task, event, home.owner.clock.wall_ms())
        if kind != "question" and (found := _open_turn(home, task)):
            _add_to_turn(_ThreadEdit(home, task.thread, found[0]), found[1], entry, row, event)


def _say(home: Home, thread: str, message: ThreadEvent, task_id: str) -> None:
    """Add a message that nobody has asked for."""
    if not (transcript := _ThreadEdit(home, thread, read_head(home, thread))).head.is_deleting:
        transcript.touch(message.text)
        transcript.head.sequence = transcript.head.sequence or transcript.head.updated_sequence
        transcript.append(message, task_id)
        transcript.save()


def _add_to_turn(transcript: _ThreadEdit, turn: TurnRow, entry: LiveTask, row: TaskRow, event: ThreadEvent) -> None:
    if event.type in ("assistant", "approval"):
        draft = draft_of(entry.home, row, turn, entry)
        message = event if event.type == "assistant" else ThreadEvent(type="assistant")
        message.text, message.reasoning = draft.joined()
        transcript.finish_message(turn, entry, draft, message)
    if event.type == "answer" and event.signal in turn.approvals:
        event.approval_id = f"{turn.id}.{turn.approvals.pop(event.signal)}"
    if event.type in ("tool", "approval") or event.approval_id:
        position = transcript.append(event, turn.id)
        if event.type == "approval" and len(turn.approvals) < WAITS_MAX:
            turn.approvals[event.signal[:128]] = position
    transcript.save()


# Reading


def find(home: Home, thread: str, scope: Scope) -> ThreadRow | None:
    """Return a thread, or None if there is none. Raises Refused if it exists, and the caller may not know of it."""
    if (head := read_head(home, model.check_thread_id(thread))) is None or head.is_deleting:
        return None
    if not model.covers(scope, head.thread):
        raise model.not_found(thread)
    return head


def _describe(home: Home, head: ThreadRow) -> Thread:
    thread = Thread()
    thread.CopyFrom(head.thread)
    for turn in head.turns:
        task = row.task if (row := home.owner.row(home, turn.id)) else Task()
        thread.turns.add(
            id=turn.id,
            position=turn.position,
            has_started=bool(task.attempts or task.taker_id),
            taker=task.taker_id,
            needs_answer=bool(turn.approvals),
        )
    return thread


def _read_event(home: Home, thread: str, position: int) -> ThreadEvent:
    return ThreadEvent.FromString(home.get(model.event_key(thread, position)) or b"")


def read_events(home: Home, thread: str, positions: Iterable[int]) -> list[ThreadEvent]:
    """Return the events at some positions, in that order, until they fill a page."""
    events, size_bytes = [], 0
    for position in positions:
        events.append(event := _read_event(home, thread, position))
        if (size_bytes := size_bytes + event.ByteSize()) >= PAGE_BYTES:
            break
    return events


def read(home: Home, wanted: ThreadRange, scope: Scope) -> ThreadPage:
    """Return a page of a thread. Raises Refused if there is no such thread, or InvalidRequest."""
    if (limit := wanted.limit or model.PAGE_EVENTS_DEFAULT) > model.PAGE_EVENTS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {model.PAGE_EVENTS_MAX}")
    if (head := find(home, thread := wanted.thread, scope)) is None:
        raise model.not_found(thread)
    positions = range(wanted.after + 1, min(wanted.before or head.thread.length + 1, head.thread.length + 1))
    if wanted.HasField("after"):
        events = read_events(home, thread, positions[:limit])
    else:
        events = read_events(home, thread, positions[::-1][:limit])[::-1]
    approvals = read_events(home, thread, sorted(each for turn in head.turns for each in turn.approvals.values()))
    return ThreadPage(thread=_describe(home, head), events=events, approvals=approvals)


def list_threads(home: Home, wanted: ThreadListRange, scope: Scope) -> ThreadList:
    """Return a page of threads. It is shorter than the limit if the caller may not know of some."""
    if (limit := wanted.limit or model.PAGE_EVENTS_DEFAULT) > PAGE_ROWS:
        raise InvalidRequest(f"limit {limit} is too large; use at most {PAGE_ROWS}")
    keys = [key.removeprefix(RECENT) for key, _ in home.scan_back(RECENT, RECENT + (wanted.start or "g"), limit + 1)]
    heads = filter(None, (read_head(home, key.partition("/")[2]) for key in keys[:limit]))
    return ThreadList(
        threads=[_describe(home, each) for each in heads if model.covers(scope, each.thread)],
        next=keys[limit - 1].partition("/")[0] if len(keys) > limit else "",
    )


# Deleting


def start_deletion(home: Home, thread: str) -> None:
    """Hide a thread at once, and leave a timer that calls `continue_deletion`."""
    if (head := read_head(home, thread)) and not head.is_deleting:
        head.is_deleting = True
        home.put(HEAD + thread, head.SerializeToString())
        home.put(model.recent_key(thread, head.updated_sequence), None)
        home.owner.notify(home, follower_key(thread))
        _continue_at(home, thread, 0)


def continue_deletion(home: Home, thread: str) -> int:
    """Delete a page of what a thread has left, and return the number of rows.

    Its turns end first, because their steps could still write its state keys. Its own row goes last, and keeps a new
    thread from taking the id before then.
    """
    if (head := read_head(home, thread)) is None:
        return 0
    for turn in reversed(head.turns):
        if row := home.owner.row(home, turn.id):
            home.owner.cancel(home, row)
    if any(turn.id in home.owner.entries for turn in head.turns) or not _delete_state(home, thread):
        _continue_at(home, thread, home.owner.clock.wall_ms() + DELETION_RETRY_MS)
        return len(head.turns)
    totals, size_bytes = ThreadTotals.FromString(home.get(TOTALS) or b""), 0
    for count, key in enumerate(keys := home.keys(f"{EVENTS}{thread}/"), 1):
        size_bytes += model.row_bytes(key, home.get(key) or b"")
        home.put(key, None)
        if size_bytes >= PAGE_BYTES:
            del keys[count:]
    totals.rows, totals.bytes = totals.rows - len(keys), totals.bytes - size_bytes
    if home.keys(f"{EVENTS}{thread}/", 1):
        _continue_at(home, thread, 0)
    else:
        home.put(HEAD + thread, None)
        totals.rows, totals.bytes = totals.rows - 2, totals.bytes - model.head_bytes(thread)
    home.put(TOTALS, totals.SerializeToString() or None)
    return len(keys)


def _delete_state(home: Home, thread: str) -> bool:
    """Delete some of a thread's state keys and blob names. Return whether none is left."""
    prefix = model.own_prefix(thread)
    keys = [*home.keys(prefix, _DELETED_STATE_KEYS), *home.keys(NAME_PREFIX + prefix, _DELETED_STATE_KEYS)]
    if not keys:
        return True
    mutations = [Mutation(key=key, delete=True) for key in keys]
    verdict = home.evaluate(WriteRequest(user=home.name, mutations=mutations, include_hidden=True))
    if isinstance(verdict, Accept):
        home.apply(verdict)
    return isinstance(verdict, Accept) and len(keys) < _DELETED_STATE_KEYS


def _continue_at(home: Home, thread: str, at_ms: int) -> None:
    home.put(f"{TIMER_PREFIX}{at_ms:014d}/h{thread}", b"")
    home.owner.arm(home, at_ms)
