"""Follow one thread for one reader: its events once they are durable, and the drafts of its turns. Pure.

The cursor is a position in the transcript and nothing else. A draft is provisional, so a reader that reconnects, or
whose draft a retry has changed, simply gets the whole of it again.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1.task_pb2 import TaskUpdate, ThreadCursor
from coordinator.api.v1.thread_pb2 import ThreadRow, TurnRow
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks.model import CAUSE
from coordinator.features.threads import model
from worker_agent.tasks.owner import queries, threads
from worker_agent.tasks.owner.drafts import Piece
from worker_agent.tasks.owner.output import Subscriber
from worker_agent.tasks.owner.rows import Home


class ThreadFollower(Subscriber):
    """Follows a thread. It ends only with an error, such as when the thread is deleted or the owner is discarded."""

    def __init__(self, home: Home, cursor: ThreadCursor, scope: Scope, wake: Callable[[Subscriber], None]) -> None:
        super().__init__(home, wake)
        self._thread, self._position, self._scope = model.check_thread_id(cursor.thread), cursor.after, scope
        self._head = ThreadRow()
        """The latest version of the thread's row that is known to be durable."""
        self._sent: dict[str, tuple[str, list[Piece], int]] = {}
        """By turn: the id of its draft, the pieces, and how many of them the reader has."""
        self._is_new = True
        self._obstacles: list[tuple[str, str]] = []
        """The turns that wait for a provider or are paused, with the reasons, if the reader has not been told."""
        self._told: set[tuple[str, str]] = set()
        self._watch({threads.follower_key(self._thread)})

    def on_change(self) -> None:
        try:
            head = threads.find(self.home, self._thread, self._scope) or ThreadRow()
            if head.thread.length < max(self._position, self._head.thread.length):
                raise model.not_found(self._thread)
        except CoordinatorError as error:
            self.home.later(self._finish, error)
        else:
            self.home.later(self._on_durable, head)

    def _on_durable(self, head: ThreadRow) -> None:
        if not self._is_ending:
            self._head = head
            turns = {each.id for each in head.turns}
            self._sent = {turn: sent for turn, sent in self._sent.items() if turn in turns}
            self._watch({threads.follower_key(self._thread), *turns})
            self._find_obstacles(head)
            self._wake(self)

    def _find_obstacles(self, head: ThreadRow) -> None:
        owner, found = self.home.owner, set()
        for entry in filter(None, (owner.entries.get(each.id) for each in head.turns)):
            is_running = entry.attempt and not entry.attempt.report.provider_fault
            if not is_running and (reason := queries.obstacle(owner, owner.row_of(entry).task)):
                found.add((entry.id, reason if self._scope.user is None else reason.partition(CAUSE)[0]))
        self._obstacles += sorted(found - self._told)
        self._told = {each for each in self._told | found if each[0] in owner.entries}

    def on_output(self) -> None:
        self.wake_lazily(self)

    def end_erased(self) -> None:
        self._finish(model.not_found(self._thread))

    def pull(self, update: TaskUpdate) -> None:
        if isinstance(self._end, CoordinatorError):
            update.error.CopyFrom(encode_error(self._end))
            return
        if self._position < (length := self._head.thread.length):
            if (head := threads.read_head(self.home, self._thread)) is None or head.sequence != self._head.sequence:
                return  # It is deleted, which ends this follower once that is durable.
            positions = range(self._position + 1, length + 1)[: model.PAGE_EVENTS_DEFAULT]
            events = [] if head.is_deleting else threads.read_events(self.home, self._thread, positions)
            update.events.extend(events)
            self._position += len(events)
            if self._position < length:
                if events:
                    self._wake(self)
                return
        for turn in self._head.turns:
            self._pull_draft(turn, update)
        self._is_new &= not length
        while self._obstacles:
            turn_id, reason = self._obstacles.pop(0)
            update.events.add(type="waiting", turn=turn_id, text=reason)

    def _pull_draft(self, turn: TurnRow, update: TaskUpdate) -> None:
        entry, sent = self.home.owner.entries.get(turn.id), self._sent.get(turn.id)
        if (draft := entry.draft if entry else None) is None:
            row = None if sent and not (entry and entry.attempt) else self.home.owner.row(self.home, turn.id)
            if row is None:  # A turn that is not running adds nothing to what was sent.
                return
            draft = threads.draft_of(self.home, row, threads.current_turn(self.home, row.task) or turn, entry)
        if draft.id != threads.draft_id(turn):  # Its previous message is not durable yet.
            return
        pieces, is_known = draft.pieces, sent is not None and sent[0] == draft.id
        count = sent[2] if sent and sent[1] is pieces else 0
        is_reset = not sent or sent[1] is not pieces
        # An empty draft matters only to a reader that may have seen text which has been retracted since.
        if count < len(pieces) or (is_reset and (is_known or self._is_new)):
            text, reasoning = draft.joined(count)
            update.events.add(
                type="draft", id=draft.id, turn=turn.id, text=text, reasoning=reasoning, is_reset=is_reset
            )
        self._sent[turn.id] = draft.id, pieces, len(pieces)
