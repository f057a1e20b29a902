"""Append events to a thread. All are written here, so the head, the totals and deliveries follow each. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from coordinator.api.v1.dispatch_pb2 import OutboxMessage
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.api.v1.thread_pb2 import RewindsRow, Thread, ThreadEvent, ThreadHeard, ThreadRow, TurnRow, TurnUsage
from coordinator.apps.threads import model
from coordinator.apps.threads.spans import Coverage
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge, QueueFull
from coordinator.common.model.keys import SYSTEM_PREFIX, THREAD_TOTALS_KEY
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.drafts import Draft, without_spaces
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscribers
from worker_agent.tasks.owner.threads import rows


class ThreadEdit:
    """One change of a thread, between `Transcripts.begin` and `Transcripts.save`."""

    def __init__(self, tenant: Tenant, head: ThreadRow, now_ms: int) -> None:
        self.tenant = tenant
        self.head = head
        self.now_ms = now_ms
        self.totals = rows.read_totals(tenant)

    def replace_event(self, event: ThreadEvent) -> None:
        """Store an event again, at its own position."""
        key = model.event_key(self.head.thread.id, event.position)
        value = event.SerializeToString()
        self.totals.bytes += len(value) - len(self.tenant.get(key) or b"")
        self.tenant.put(key, value)

    def add_to_index(self, entry: RewindsRow) -> None:
        """Add to the thread's index of rewinds and refusals."""
        key = model.REWINDS + self.head.thread.id
        old = self.tenant.get(key) or b""
        # Serialized messages merge by concatenation, so the earlier entries need no parsing.
        new = old + entry.SerializeToString()
        self.tenant.put(key, new)
        if old:
            self.totals.bytes += len(new) - len(old)
        else:
            self.totals.rows += 1
            self.totals.bytes += model.row_bytes(key, new)


class Transcripts:
    """Writes the threads of one shard."""

    def __init__(
        self, context: OwnerContext, *, sequences: Sequences, outbox: Outbox, subscribers: Subscribers
    ) -> None:
        self._context = context
        self._sequences = sequences
        self._outbox = outbox
        self._subscribers = subscribers

    def begin(self, tenant: Tenant, head: ThreadRow) -> ThreadEdit:
        """Start to change a thread whose head has just been read."""
        return ThreadEdit(tenant, head, self._context.clock.wall_ms())

    def begin_or_create(self, tenant: Tenant, thread: str) -> ThreadEdit:
        """Start to change a thread that may not exist yet."""
        head = rows.read_head(tenant, thread)
        if head:
            return self.begin(tenant, head)
        now_ms = self._context.clock.wall_ms()
        edit = ThreadEdit(tenant, ThreadRow(thread=Thread(id=thread, created_unix_ms=now_ms)), now_ms)
        edit.totals.rows += rows.ROWS_PER_THREAD
        edit.totals.bytes += model.head_bytes(thread)
        return edit

    def save(self, edit: ThreadEdit) -> None:
        """Store the thread's own row, and tell its subscribers."""
        thread_id = edit.head.thread.id
        edit.tenant.put(model.HEAD + thread_id, edit.head.SerializeToString())
        edit.tenant.put(THREAD_TOTALS_KEY, edit.totals.SerializeToString())
        self._subscribers.notify(edit.tenant, rows.subscriber_key(thread_id))

    def touch(self, edit: ThreadEdit, title: str) -> None:
        """Before a message is posted, move the thread to the top of the list, and give it a title if it has none."""
        head = edit.head
        thread = head.thread
        if head.updated_sequence:
            edit.tenant.put(model.recent_key(thread.id, head.updated_sequence), None)
        head.updated_sequence = self._sequences.next(edit.now_ms)
        thread.updated_unix_ms = edit.now_ms
        edit.tenant.put(model.recent_key(thread.id, head.updated_sequence), b"")
        if not thread.title:
            thread.title = title_from(title)
            head.title_position = thread.length + 1

    def set_title(self, tenant: Tenant, head: ThreadRow, title: str) -> None:
        """Change the title of a thread whose head has just been read."""
        head.thread.title = title
        head.title_position = 0
        self.save(self.begin(tenant, head))

    def add_heard(self, tenant: Tenant, head: ThreadRow, heard: ThreadHeard) -> None:
        """Store how much of a spoken reply a voice caller has heard. Raises InvalidRequest or QueueFull.

        The reply's turn may have ended already.
        """
        if heard.ByteSize() > model.MESSAGE_BYTES_MAX:
            raise PayloadTooLarge(f"the text that was heard exceeds {model.MESSAGE_BYTES_MAX} bytes; send less")
        problem = rows.describe_fullness(tenant, shares=1)
        if problem:
            raise QueueFull(problem, is_user_limit=True)
        first = rows.read_event(tenant, head.thread.id, heard.position)
        if first.type not in ("user", "assistant", "notice") or first.turn_position != heard.position:
            raise InvalidRequest(f"no turn of thread {head.thread.id!r} starts at position {heard.position}")
        if Coverage(rows.read_rewinds(tenant, head.thread)).superseded_by(heard.position):
            return
        edit = self.begin(tenant, head)
        self.append(edit, ThreadEvent(type="heard", text=heard.text), TurnRow(id=first.turn, position=heard.position))
        self.save(edit)

    def note_resident(self, tenant: Tenant, task: Task, usage: TurnUsage) -> None:
        """Record that a resident program has answered a turn, and add its tokens and cost to the turn's usage."""
        found = rows.find_turn(tenant, task)
        if found is None:
            return
        has_usage = usage != TurnUsage()
        if has_usage:
            total = found.turn.resident_usage
            total.tokens += usage.tokens
            total.output_tokens += usage.output_tokens
            total.cost_usd += usage.cost_usd
            total.unpriced_calls += usage.unpriced_calls
        if has_usage or not found.head.thread.has_resident:
            found.head.thread.has_resident = True
            self.save(self.begin(tenant, found.head))

    def append(self, edit: ThreadEdit, event: ThreadEvent, turn: TurnRow | None = None, *, is_sent: bool = True) -> int:
        """Store an event, and return its position. One that is part of no turn may name its task in `event.turn`.

        Without `is_sent`, the thread's channel does not get it.
        """
        thread = edit.head.thread
        thread.length += 1
        event.position = thread.length
        if turn:
            event.turn = turn.id
            event.turn_position = turn.position
            event.superseded_by = turn.superseded_by
        else:
            event.turn_position = event.position
        event.unix_ms = edit.now_ms
        event.id = event.id or rows.event_id(event.turn or event.type, event.position)

        key = model.event_key(thread.id, event.position)
        value = event.SerializeToString()
        edit.tenant.put(key, value)
        edit.totals.rows += 1
        edit.totals.bytes += model.row_bytes(key, value)

        delivery_task = self._context.delivery_tasks.get(thread.id)
        if is_sent and delivery_task and not event.superseded_by and _is_for_user(event):
            self.deliver(edit.tenant, delivery_task, {"position": event.position, "event_id": event.id})
        return event.position

    def append_message(
        self, edit: ThreadEdit, message: ThreadEvent, *, turn: TurnRow, draft: Draft, is_sent: bool = True
    ) -> bool:
        """Store the message that a turn's draft has become, unless it is empty. Return whether it was stored."""
        if not (message.text or message.reasoning or message.tool_calls):
            return False
        message.id = draft.id
        turn.stored_outputs = draft.end
        turn.last_message = self.append(edit, message, turn, is_sent=is_sent)
        turn.stored_chars += len(without_spaces(message.text))
        return True

    def deliver(self, tenant: Tenant, task_name: str, fields: Mapping[str, object]) -> None:
        """Submit a channel's delivery task in the current write, once for these arguments."""
        arguments = msgspec.json.encode(fields).decode()
        submission = TaskSubmission(
            name=task_name,
            user=tenant.user,
            arguments=arguments,
            idempotency_key=f"{SYSTEM_PREFIX}{arguments}",
            deadline_s=model.CHANNEL_DEADLINE_S,
            is_committed=True,
        )
        submission.id = self._context.new_task_id(submission)
        self._outbox.post(tenant, OutboxMessage(submission=submission))


def title_from(text: str) -> str:
    """Return the title that a message gives its thread."""
    words = text[: 4 * model.TITLE_CHARS].split()  # The text may be megabytes long.
    return " ".join(words)[: model.TITLE_CHARS]


def _is_for_user(event: ThreadEvent) -> bool:
    """Return whether an event must be delivered to the user through the thread's channel."""
    if event.type in ("assistant", "notice"):
        return bool(event.text.strip() or event.attachments)
    if event.type == "end":  # A taken message fails with its taker, and one report is enough.
        return event.state in ("failed", "expired") and not event.taker
    return event.type in ("approval", "answer")  # For an answer, the channel removes its question's buttons.
