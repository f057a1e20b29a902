"""Read and list threads for a caller. Pure. A thread that the caller may not know of looks like one that is missing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import get_args

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import (
    Thread,
    ThreadEvent,
    ThreadList,
    ThreadListRange,
    ThreadPage,
    ThreadRange,
    ThreadRow,
)
from coordinator.apps.threads import model
from coordinator.apps.threads.spans import Coverage
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.store.rows import AFTER_HEX, PAGE_BYTES, PAGE_ROWS
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows


class ThreadReader:
    """Reads the threads of one shard. Results may include changes that are not durable."""

    def __init__(self, table: TaskTable) -> None:
        self._table = table

    def find(self, tenant: Tenant, thread: str, scope: Scope) -> ThreadRow | None:
        """Return a thread, or None if there is none. Raises Refused if it exists, and the caller may not know of it."""
        head = rows.read_head(tenant, model.check_thread_id(thread))
        if head is None or head.is_deleting:
            return None
        if not model.covers(scope, head.thread):
            raise model.not_found(thread)
        return head

    def get(self, tenant: Tenant, thread: str, scope: Scope) -> ThreadRow:
        """Like `find`, but raise Refused if there is no such thread."""
        head = self.find(tenant, thread, scope)
        if head is None:
            raise model.not_found(thread)
        return head

    def read(self, tenant: Tenant, wanted: ThreadRange, scope: Scope) -> ThreadPage:
        """Return a page of a thread. Raises Refused if there is no such thread, or InvalidRequest."""
        _checked_limit(wanted.limit, model.PAGE_EVENTS_MAX)
        page = self.read_page(tenant, self.get(tenant, wanted.thread, scope), wanted, bytes_max=PAGE_BYTES)
        if scope.user is not None:
            hide_from_user(page.events)
        return page

    def read_page(self, tenant: Tenant, head: ThreadRow, wanted: ThreadRange, *, bytes_max: int) -> ThreadPage:
        """Return a page of a thread that has been found. It ends with the event that reaches `bytes_max`."""
        page = _read_events(tenant, head.thread, wanted, bytes_max)
        approval_positions = sorted(each for turn in head.turns for each in turn.approvals.values())
        page.approvals.extend(rows.read_events(tenant, wanted.thread, approval_positions))
        page.thread.CopyFrom(self.describe(tenant, head))
        return page

    def list_threads(
        self, tenant: Tenant, wanted: ThreadListRange, scope: Scope, *, is_for_task: bool = False
    ) -> ThreadList:
        """Return a page of threads. It is shorter than the limit if the caller may not know of some."""
        limit = _checked_limit(wanted.limit, PAGE_ROWS)
        recent = tenant.scan_back(model.RECENT, model.RECENT + (wanted.start or AFTER_HEX), limit + 1)
        page = ThreadList()
        for stored in recent[:limit]:
            sequence, _, thread = stored.key.removeprefix(model.RECENT).partition("/")
            head = rows.read_head(tenant, thread)
            if head and model.covers(scope, head.thread):
                if is_for_task:
                    head.thread.title = rows.checked_title(head)
                page.threads.append(self.describe(tenant, head))
            if len(recent) > limit:
                page.next = sequence
        return page

    def describe(self, tenant: Tenant, head: ThreadRow) -> Thread:
        """Return a thread with its unfinished turns."""
        thread = Thread()
        thread.CopyFrom(head.thread)
        for turn in head.turns:
            row = self._table.row(tenant, turn.id)
            task = row.task if row else Task()
            thread.turns.add(
                id=turn.id,
                position=turn.position,
                has_started=bool(task.attempts or task.taker_id),
                taker=task.taker_id,
                needs_answer=bool(turn.approvals),
                superseded_by=turn.superseded_by,
                is_working=not turn.approvals and self._is_working(task),
                is_unchecked=turn.is_unchecked,
            )
        return thread

    def _is_working(self, task: Task) -> bool:
        if task.cancel_requested or task.taker_id:
            return False
        entry = self._table.entries.get(task.id)
        if entry and entry.attempt:
            report = entry.attempt.report
            return not report.HasField("wait") or bool(report.wait.children)
        if task.HasField("wait"):
            return bool(task.wait.children)
        return entry is not None and entry.phase in (Phase.READY, Phase.WAKING)


def hide_from_user(events: Iterable[ThreadEvent]) -> None:
    """Remove costs and guards' verdicts from events for a user's token, as `views.for_user` does for a task."""
    for event in events:
        event.ClearField("verdict")
        if event.HasField("usage"):
            event.usage.ClearField("cost_usd")
            event.usage.ClearField("unpriced_calls")


def _read_events(tenant: Tenant, thread: Thread, wanted: ThreadRange, bytes_max: int) -> ThreadPage:
    """Return a page with only its events, `summary` and `has_more`."""
    limit = wanted.limit or model.PAGE_EVENTS_DEFAULT
    view = wanted.view or "all"
    if view not in get_args(model.View):
        raise InvalidRequest(f"invalid view {view[:100]!r}; use {', '.join(get_args(model.View))}")
    page = ThreadPage()
    length = min(wanted.as_of or thread.length, thread.length)
    summary_position = wanted.summary if wanted.as_of else thread.last_summary
    if view == "history" and summary_position:
        page.summary.CopyFrom(rows.read_event(tenant, thread.id, summary_position))
    rewinds = rows.read_rewinds(tenant, thread)
    if thread.last_rewind > length:
        rewinds = [each for each in rewinds if each.position <= length]
    coverage = Coverage(rewinds, page.summary)
    refusals = rows.read_refusals(tenant, thread)

    # Without `after`, read backwards, so that a page that is cut short has the newest events.
    is_backwards = not wanted.HasField("after")
    span = range(wanted.after + 1, min(wanted.before or length + 1, length + 1))
    positions = _positions_to_read(span, None if view == "all" else coverage, is_backwards=is_backwards)
    if is_backwards:
        stored = rows.scan_events_back(tenant, thread.id, positions)
    else:
        stored = ((each, rows.read_event(tenant, thread.id, each)) for each in positions)

    events: list[ThreadEvent] = []
    size_bytes = 0
    for position, event in stored:
        if view == "all":
            if rewinds:
                event.superseded_by = event.superseded_by or coverage.superseded_by(position)
        elif event.superseded_by or (view == "history" and event.type == "summary"):
            continue
        if len(events) == limit or size_bytes >= bytes_max:
            page.has_more = True
            break
        if event.turn_position in refusals:
            event.is_refused = refusals[event.turn_position] <= length
        events.append(event)
        size_bytes += event.ByteSize()
    page.events.extend(reversed(events) if is_backwards else events)
    return page


def _positions_to_read(span: range, skipped: Coverage | None, *, is_backwards: bool) -> Iterable[int]:
    if skipped is not None:
        return skipped.uncovered(span.start, span.stop, is_backwards=is_backwards)
    return reversed(span) if is_backwards else span


def _checked_limit(asked: int, limit_max: int) -> int:
    limit = asked or model.PAGE_EVENTS_DEFAULT
    if limit > limit_max:
        raise InvalidRequest(f"limit {limit} is too large; use at most {limit_max}")
    return limit
