"""Rewind, reset and stop threads. No I/O. apps/threads/spans.py works out what is superseded.

Turns can overlap, so the events after a message are not all of its turn or of later ones. A rewind looks at them, and
keeps those of earlier turns. The turns that it cancels are marked, so that whatever they still write is superseded too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice, takewhile

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import RewindsRow, ThreadEvent, ThreadRewind, ThreadRow, ThreadSpan, TurnRow
from coordinator.apps.threads import model
from coordinator.apps.threads.spans import Coverage, index_entry
from coordinator.common.model.errors import QueueFull, RefusalReason, Refused
from worker_agent.common.conversation.approvals import tools_that_ran, unapproved_tools
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import effects, rows, summaries
from worker_agent.tasks.owner.threads.transcript import Transcripts

EXAMINED_EVENTS_MAX = 1_000
EXAMINED_BYTES_MAX = 16 << 20
"""The most bytes of events that a rewind reads, on the event loop, to find those that it must keep.

All later events are superseded without being read.
"""
INDEX_BYTES_MAX = 1 << 20
"""The size limit of the row that lists a thread's rewinds, which every read parses. It allows about 20,000."""


class Rewinds:
    """Rewinds the threads of one shard. `cancel` cancels a task."""

    def __init__(
        self,
        *,
        table: TaskTable,
        transcripts: Transcripts,
        cancel: Callable[[Tenant, TaskRow], None],
        cluster_version: Callable[[], int],
    ) -> None:
        self._table = table
        self._transcripts = transcripts
        self._cancel = cancel
        self._cluster_version = cluster_version

    def request(self, tenant: Tenant, head: ThreadRow, rewind: ThreadRewind, event_id: str) -> None:
        """Validate and apply a rewind that starts no turn, at most once per `event_id`. Raises like `check_rewind`."""
        model.check_id(event_id)
        if event_id and any(each.id == event_id for each in rows.read_rewinds(tenant, head.thread)):
            return
        problem = rows.describe_fullness(tenant, shares=1)
        if problem:
            raise QueueFull(problem, is_user_limit=True)
        check_rewind(tenant, head.thread.id, rewind)
        self.apply(tenant, head.thread.id, rewind, event_id)

    def apply(self, tenant: Tenant, thread: str, rewind: ThreadRewind, event_id: str = "") -> None:
        """Store a rewind that has passed `check_rewind`, and cancel the turns that it supersedes."""
        head = rows.read_head(tenant, thread)
        if head is None:  # A reset before the first message.
            return
        if rewind.is_reset:
            event = ThreadEvent(type="reset", id=event_id, covers=ThreadSpan(start=1))
            self._store(tenant, head, event, list(head.turns))
            return

        start = rewind.position
        later = _visible_from(tenant, head, start)
        taker_id = self._taker_of(tenant, later)
        last_summary = summaries.latest_before(tenant, head, start)
        event = ThreadEvent(type="rewind", id=event_id, covers=ThreadSpan(start=start))
        superseded = []
        for each in later:
            is_of_earlier_turn = each.turn_position < start and each.turn != taker_id
            is_valid_summary = each.type == "summary" and each.covers.end <= start
            if is_of_earlier_turn or is_valid_summary:
                event.covers.kept.append(each.position)
            else:
                superseded.append(each)
        event.tool_names.extend(tools_that_ran(superseded))
        event.unapproved_tool_names.extend(unapproved_tools(superseded))
        unfinished = [each for each in head.turns if each.position >= start or each.id == taker_id]
        if self._cluster_version() >= model.EFFECTS_VERSION_MIN:
            effects.add_superseded(event, superseded)
            self._add_unfinished_work(tenant, event, unfinished)
            if later[-1].position < head.thread.length and _is_cut_short(later):
                event.has_unlisted_effects = True
        if head.title_position >= start:  # It would go on showing the message that was edited away.
            head.thread.title = ""
            head.title_position = 0
        head.thread.last_summary = last_summary
        self._store(tenant, head, event, unfinished)

    def _add_unfinished_work(self, tenant: Tenant, rewind: ThreadEvent, turns: list[TurnRow]) -> None:
        """Add to a rewind the effects of the turns that it cancels, which have no `end` to name them yet."""
        for turn in turns:
            row = self._table.row(tenant, turn.id)
            if row is None or turn.superseded_by:
                continue
            effects.add_turn(rewind, row)
            # It may begin another step before it learns that it is cancelled.
            entry = self._table.entries.get(turn.id)
            if entry and entry.attempt and not turn.approvals:
                rewind.has_unlisted_effects = True

    def reset_for(self, tenant: Tenant, head: ThreadRow, task: Task) -> None:
        """Reset a thread at a task's request. If the task is one of its turns, keep that turn and the later ones."""
        if head.thread.has_resident or _is_index_full(tenant, head.thread.id):
            return
        event = ThreadEvent(type="reset", turn=task.id, covers=ThreadSpan(start=1))
        turns = list(head.turns)
        own = next((each for each in turns if each.id == task.id), None)
        if own:
            if own.superseded_by:
                return
            later = _visible_from(tenant, head, own.position)
            kept = [each for each in later if each.turn_position >= own.position and each.type != "summary"]
            event.covers.kept.extend(each.position for each in kept)
            turns = [each for each in turns if each.position < own.position]
        self._store(tenant, head, event, turns)

    def stop_for(self, tenant: Tenant, head: ThreadRow, task: Task) -> None:
        """Cancel a thread's turns at a task's request. If the task is one of them, cancel only the earlier ones."""
        self._cancel_turns(tenant, list(takewhile(lambda turn: turn.id != task.id, head.turns)))

    def _taker_of(self, tenant: Tenant, later: Sequence[ThreadEvent]) -> str | None:
        """Return the id of the turn that has taken the message `later[0]`, and so has answered it too, or None."""
        turn_id = later[0].turn
        for event in later:
            if event.type == "end" and event.turn == turn_id:
                return event.taker or None
        row = self._table.row(tenant, turn_id)
        return row.task.taker_id if row and row.task.taker_id else None

    def _store(self, tenant: Tenant, head: ThreadRow, event: ThreadEvent, turns: list[TurnRow]) -> None:
        """Append a rewind or a reset, and cancel the unfinished turns that it supersedes."""
        thread = head.thread
        edit = self._transcripts.begin(tenant, head)
        event.covers.end = thread.length + 1
        position = self._transcripts.append(edit, event)
        edit.add_to_index(RewindsRow(events=[index_entry(event)]))
        thread.last_rewind = position
        if event.type == "reset":
            thread.last_reset = position
            thread.last_summary = 0
        for turn in head.turns:  # The history that they have read may be shorter now.
            turn.summary_arguments = ""
        for turn in turns:
            turn.superseded_by = turn.superseded_by or position
            turn.approvals.clear()
        self._transcripts.save(edit)
        self._cancel_turns(tenant, turns)

    def _cancel_turns(self, tenant: Tenant, turns: list[TurnRow]) -> None:
        for turn in reversed(turns):  # Cancelling the first one first would release the second.
            row = self._table.row(tenant, turn.id)
            if row:
                del row.task.questions[:]  # It may take a moment to stop, and must accept no answer meanwhile.
                self._cancel(tenant, row)


def check_rewind(tenant: Tenant, thread: str, rewind: ThreadRewind) -> None:
    """Raise Refused or InvalidRequest unless a thread can be rewound as asked."""
    head = rows.read_head(tenant, thread)
    if head is None:
        if rewind.is_reset:
            return
        raise model.not_found(thread)
    if head.thread.has_resident:
        raise model.has_resident(thread)
    if _is_index_full(tenant, thread):
        raise Refused(RefusalReason.PRECONDITION, f"thread {thread!r} has been rewound too often; use a new thread")
    if rewind.HasField("seen") and not head.thread.last_posted <= rewind.seen <= head.thread.length:
        problem = f"thread {thread!r} has changed since position {rewind.seen}; load it again"
        raise Refused(RefusalReason.PRECONDITION, problem)
    if rewind.is_reset:
        return
    if rows.read_event(tenant, thread, rewind.position).type != "user":
        raise model.no_message_at(thread, rewind.position)
    if Coverage(rows.read_rewinds(tenant, head.thread)).superseded_by(rewind.position):
        problem = f"the message at position {rewind.position} of thread {thread!r} is superseded; load the thread again"
        raise Refused(RefusalReason.PRECONDITION, problem)


def _visible_from(tenant: Tenant, head: ThreadRow, position: int) -> list[ThreadEvent]:
    """Return the events from a position on that are not superseded, within the `EXAMINED_` limits."""
    positions = Coverage(rows.read_rewinds(tenant, head.thread)).uncovered(position, head.thread.length + 1)
    events = []
    size_bytes = 0
    for each in islice(positions, EXAMINED_EVENTS_MAX):
        event = rows.read_event(tenant, head.thread.id, each)
        if not event.superseded_by:
            events.append(event)
        size_bytes += event.ByteSize()
        if size_bytes >= EXAMINED_BYTES_MAX:
            break
    return events


def _is_cut_short(events: Sequence[ThreadEvent]) -> bool:
    """Return whether a result of `_visible_from` has reached one of its limits."""
    return len(events) >= EXAMINED_EVENTS_MAX or sum(each.ByteSize() for each in events) >= EXAMINED_BYTES_MAX


def _is_index_full(tenant: Tenant, thread: str) -> bool:
    return len(tenant.get(model.REWINDS + thread) or b"") >= INDEX_BYTES_MAX
