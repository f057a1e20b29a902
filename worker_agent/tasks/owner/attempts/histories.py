"""Send a thread's history with the assignment of a turn that is about to read it. No I/O.

Most turns begin by reading their history, which takes a round trip to the owner. Others never read it. So an owner
sends it only for the handlers that it has seen begin that way.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1.dispatch_pb2 import AttemptRequest, TaskAssignment
from coordinator.api.v1.thread_pb2 import ThreadRange
from coordinator.apps.threads.model import PAGE_EVENTS_MAX
from coordinator.common.model.scope import Scope
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.threads.reader import ThreadReader

HISTORY_VERSION_MIN = 3
HISTORY_BYTES_MAX = 32 << 10
"""About 8,000 tokens. The instance keeps an assignment in memory for as long as its attempt runs."""
HISTORY_EVENTS_MAX = 100


class Histories:
    """Knows which handlers of one shard begin by reading their thread's history."""

    def __init__(self, threads: ThreadReader, cluster_version: Callable[[], int]) -> None:
        self._threads = threads
        self._cluster_version = cluster_version
        self._reader_names: set[str] = set()

    def note_read(self, attempt: OwnerAttempt, request: AttemptRequest) -> None:
        """Learn from an attempt's request for a page of a thread."""
        is_first_message = request.number == 1 and not attempt.received_write
        history = ThreadRange(thread=attempt.task.thread, limit=PAGE_EVENTS_MAX, view="history")
        if is_first_message and request.read_thread == history:
            self._reader_names.add(attempt.task.name)

    def add_to(self, assignment: TaskAssignment, attempt: OwnerAttempt) -> None:
        """Add the history to an assignment that is being sent, if its handler will want it and it is short."""
        task = attempt.task
        if not task.thread or task.name not in self._reader_names or self._cluster_version() < HISTORY_VERSION_MIN:
            return
        # A replay reads the thread as it was. And an instance must not learn of a change that is not durable.
        if assignment.steps or attempt.tenant.is_writing:
            return
        head = self._threads.find(attempt.tenant, task.thread, Scope())
        if head is None or head.thread.length - head.thread.last_summary > HISTORY_EVENTS_MAX:
            return
        wanted = ThreadRange(thread=task.thread, limit=HISTORY_EVENTS_MAX, view="history")
        page = self._threads.read_page(attempt.tenant, head, wanted, bytes_max=HISTORY_BYTES_MAX)
        if not page.has_more and page.ByteSize() <= HISTORY_BYTES_MAX:
            assignment.history.CopyFrom(page)
