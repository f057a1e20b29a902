"""Follow one thread for one reader: its events once they are durable, and the drafts of its turns. No I/O.

The cursor is a position in the transcript and nothing else. A draft is provisional, so a reader that reconnects, or
whose draft a retry has changed, simply gets the whole of it again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import TaskUpdate, ThreadCursor
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRow, TurnRow
from coordinator.apps.threads import model
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from worker_agent.tasks.owner.drafts import Draft, Piece
from worker_agent.tasks.owner.reading.reasons import Reasons, may_have_obstacle
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscriber, Subscribers
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.reader import ThreadReader, hide_from_user
from worker_agent.tasks.owner.threads.turns import draft_of


class _SentDraft(NamedTuple):
    """How much of a turn's message in progress has been sent to a reader."""

    id: str
    pieces: list[Piece]
    """The list object `Draft.pieces` at the last send. If the draft has another list now, output was retracted."""
    sent_count: int


class ThreadSubscriber(Subscriber):
    """Follows a thread. It ends only with an error, such as when the thread is deleted or the owner is discarded."""

    def __init__(
        self,
        tenant: Tenant,
        cursor: ThreadCursor,
        *,
        scope: Scope,
        wake: Callable[[Subscriber], None],
        table: TaskTable,
        subscribers: Subscribers,
        threads: ThreadReader,
        reasons: Reasons,
    ) -> None:
        super().__init__(subscribers, tenant, wake)
        self._table = table
        self._threads = threads
        self._reasons = reasons
        self._scope = scope
        self._thread = model.check_thread_id(cursor.thread)
        self._position = cursor.after
        self._head = ThreadRow()
        """The latest version of the thread's row that is known to be durable."""
        self._sent: dict[str, _SentDraft] = {}
        """By a turn's task id, how much of its message in progress has been sent to the reader."""
        self._is_new = True
        """Whether the reader has yet to catch up for the first time. It may hold a draft from an earlier connection."""
        self._untold: list[ThreadEvent] = []
        self._told: dict[str, set[str]] = {}
        """By a turn's task id, the texts of the `waiting` events that were already sent or queued for this reader."""
        subscribers.watch(self, {rows.subscriber_key(self._thread)})

    def on_change(self) -> None:
        try:
            head = self._threads.find(self.tenant, self._thread, self._scope) or ThreadRow()
            if head.thread.length < max(self._position, self._head.thread.length):  # It has been deleted.
                raise model.not_found(self._thread)
        except CoordinatorError as error:
            self.tenant.later(self._finish, error)
        else:
            self.tenant.later(self._on_durable, head)

    def _on_durable(self, head: ThreadRow) -> None:
        if self._is_ending:
            return
        self._head = head
        turn_ids = {each.id for each in head.turns}
        self._sent = {turn_id: sent for turn_id, sent in self._sent.items() if turn_id in turn_ids}
        if self._told:
            self._told = {turn_id: told for turn_id, told in self._told.items() if turn_id in turn_ids}
            self._untold = [each for each in self._untold if each.turn in turn_ids]
        self._subscribers.watch(self, {rows.subscriber_key(self._thread), *turn_ids})
        self._find_obstacles(head)
        self._wake(self)

    def _find_obstacles(self, head: ThreadRow) -> None:
        """Prepare one `waiting` event for each turn and notice that the reader has not had."""
        for turn in head.turns:
            entry = self._table.entries.get(turn.id)
            attempt = entry.attempt if entry else None
            if attempt and not may_have_obstacle(attempt):
                continue
            # A turn that awaits a child may have left memory.
            row = self._table.row_of(entry) if entry else self._table.row(self.tenant, turn.id)
            obstacle = self._reasons.obstacle(row.task) if row else None
            if row is None or obstacle is None:
                continue
            notice = self._reasons.notice(row.task, obstacle)
            told = self._told.setdefault(turn.id, set())
            if notice in told:
                continue
            told.add(notice)
            event = ThreadEvent(type="waiting", turn=turn.id, text=notice)
            if self._scope.user is None:  # A user must not see the app's exceptions.
                event.waiting_reason = obstacle.reason.text
            self._untold.append(event)

    def end_erased(self) -> None:
        self._finish(model.not_found(self._thread))

    def pull(self, update: TaskUpdate) -> None:
        if isinstance(self._end, CoordinatorError):
            update.error.CopyFrom(encode_error(self._end))
            return
        length = self._head.thread.length
        if self._position < length:
            self._pull_events(update)
        if self._position < length:  # Drafts follow the last event.
            return
        for turn in self._head.turns:
            self._pull_draft(turn, update)
        if length:
            self._is_new = False
        if self._untold:
            update.events.extend(self._untold)
            self._untold = []

    def _pull_events(self, update: TaskUpdate) -> None:
        head = rows.read_head(self.tenant, self._thread)
        if head is None or head.is_deleting or head.sequence != self._head.sequence:
            return  # It is deleted, which ends this subscriber once that is durable.
        length = self._head.thread.length
        positions = range(self._position + 1, length + 1)[: model.PAGE_EVENTS_DEFAULT]
        events = rows.read_events(self.tenant, self._thread, positions)
        if self._scope.user is not None:
            hide_from_user(events)
        update.events.extend(events)
        self._position += len(events)
        if self._position < length:
            self._wake(self)

    def _pull_draft(self, turn: TurnRow, update: TaskUpdate) -> None:
        draft = self._find_draft(turn)
        if draft is None or draft.id != rows.draft_id(
            turn
        ):  # With another id, its previous message is not durable yet.
            return
        sent = self._sent.get(turn.id)
        if sent and sent.pieces is draft.pieces:
            first = sent.sent_count
            is_reset = False
        else:
            first = 0
            is_reset = True
        # An empty draft matters only to a reader that may have seen text which has been retracted since.
        may_have_seen = self._is_new or (sent is not None and sent.id == draft.id)
        if first < len(draft.pieces) or (is_reset and may_have_seen):
            update.events.add(
                type="draft",
                id=draft.id,
                turn=turn.id,
                text=draft.text(first),
                reasoning=draft.reasoning(first),
                is_reset=is_reset,
                superseded_by=turn.superseded_by,
            )
        self._sent[turn.id] = _SentDraft(draft.id, draft.pieces, len(draft.pieces))

    def _find_draft(self, turn: TurnRow) -> Draft | None:
        """Return a turn's draft, unless it cannot have changed."""
        entry = self._table.entries.get(turn.id)
        if entry and entry.draft:
            return entry.draft
        is_running = entry and entry.attempt
        if turn.id in self._sent and not is_running:
            return None
        row = self._table.row(self.tenant, turn.id)
        if row is None:
            return None
        # The entry keeps this draft, so build it from the thread as it is now, and not from the durable head.
        found = rows.find_turn(self.tenant, row.task)
        return draft_of(self.tenant, row, turn=found.turn if found else turn, entry=entry)
