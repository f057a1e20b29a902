"""Read and list threads for a caller. Pure. A thread that the caller may not know of looks like one that is missing."""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import Thread, ThreadList, ThreadListRange, ThreadPage, ThreadRange, ThreadRow
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.features.threads import model
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.rows import AFTER_HEX, PAGE_ROWS
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.threads import rows


class ThreadReader:
    """Reads the threads of one shard. Results may include changes that are not durable."""

    def __init__(self, table: TaskTable) -> None:
        self._table = table

    def find(self, home: Home, thread: str, scope: Scope) -> ThreadRow | None:
        """Return a thread, or None if there is none. Raises Refused if it exists, and the caller may not know of it."""
        head = rows.read_head(home, model.check_thread_id(thread))
        if head is None or head.is_deleting:
            return None
        if not model.covers(scope, head.thread):
            raise model.not_found(thread)
        return head

    def read(self, home: Home, wanted: ThreadRange, scope: Scope) -> ThreadPage:
        """Return a page of a thread. Raises Refused if there is no such thread, or InvalidRequest."""
        limit = _checked_limit(wanted.limit, model.PAGE_EVENTS_MAX)
        head = self.find(home, wanted.thread, scope)
        if head is None:
            raise model.not_found(wanted.thread)
        end = head.thread.length + 1
        positions = range(wanted.after + 1, min(wanted.before or end, end))
        if wanted.HasField("after"):
            events = rows.read_events(home, wanted.thread, positions[:limit])
        else:  # Read backwards, so that a page that is cut short has the newest events.
            events = rows.read_events(home, wanted.thread, positions[::-1][:limit])
            events.reverse()
        approval_positions = sorted(each for turn in head.turns for each in turn.approvals.values())
        approvals = rows.read_events(home, wanted.thread, approval_positions)
        return ThreadPage(thread=self._describe(home, head), events=events, approvals=approvals)

    def list_threads(self, home: Home, wanted: ThreadListRange, scope: Scope) -> ThreadList:
        """Return a page of threads. It is shorter than the limit if the caller may not know of some."""
        limit = _checked_limit(wanted.limit, PAGE_ROWS)
        recent = home.scan_back(model.RECENT, model.RECENT + (wanted.start or AFTER_HEX), limit + 1)
        page = ThreadList()
        for stored in recent[:limit]:
            sequence, _, thread = stored.key.removeprefix(model.RECENT).partition("/")
            head = rows.read_head(home, thread)
            if head and model.covers(scope, head.thread):
                page.threads.append(self._describe(home, head))
            if len(recent) > limit:
                page.next = sequence
        return page

    def _describe(self, home: Home, head: ThreadRow) -> Thread:
        thread = Thread()
        thread.CopyFrom(head.thread)
        for turn in head.turns:
            row = self._table.row(home, turn.id)
            task = row.task if row else Task()
            thread.turns.add(
                id=turn.id,
                position=turn.position,
                has_started=bool(task.attempts or task.taker_id),
                taker=task.taker_id,
                needs_answer=bool(turn.approvals),
            )
        return thread


def _checked_limit(asked: int, limit_max: int) -> int:
    limit = asked or model.PAGE_EVENTS_DEFAULT
    if limit > limit_max:
        raise InvalidRequest(f"limit {limit} is too large; use at most {limit_max}")
    return limit
