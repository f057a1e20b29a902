"""Pass a running attempt's output on to its subscribers. No I/O.

Subscribers get a value at once, before it is durable, so that a streamed reply does not wait for replication. A
*retraction* is an output entry that takes earlier values back. A crash must not undo one that a subscriber has seen, so
they get nothing from a retraction on until it is durable.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from coordinator.api.v1.task_pb2 import JournalEntry
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.subscribers import Subscribers
from worker_agent.tasks.owner.threads.turns import add_to_draft


class Outputs:
    """Buffers the output of one shard's attempts."""

    def __init__(self, subscribers: Subscribers) -> None:
        self._subscribers = subscribers

    def add(self, attempt: OwnerAttempt, entries: Sequence[JournalEntry]) -> bool:
        """Buffer output, and notify the task's subscribers.

        Returns:
            Whether it has a retraction. If so, the caller must store the attempt, and then call `show_once_durable`.
        """
        task = attempt.task
        if attempt.first_output_ms is None:
            attempt.pool.on_first_output(attempt)
        if task.thread:
            add_to_draft(attempt, entries)  # Before they join `attempt.unsaved`, or they would count twice.

        has_retraction = False
        for entry in entries:
            entry.attempt = attempt.number
            attempt.unsaved.outputs.append(entry)
            if entry.kind == "retraction":
                has_retraction = True
                # Indexes start at 1, and `task.outputs` counts only the stored entries.
                index = task.outputs + len(attempt.unsaved.outputs)
                attempt.hidden_from = min(attempt.hidden_from, index)
                journal.put_retraction(attempt.tenant, attempt.row, entry, index=index)
        self._subscribers.notify_output(attempt.tenant, task.id)
        return has_retraction

    def show_once_durable(self, attempt: OwnerAttempt) -> None:
        """Let subscribers read past the retractions that have been stored so far, as soon as those are durable."""
        attempt.tenant.later(self._show, attempt, attempt.task.outputs)

    def _show(self, attempt: OwnerAttempt, durable_outputs: int) -> None:
        # A later write may have added a retraction that is not durable yet.
        index = journal.next_retraction(attempt.tenant, attempt.row, after=durable_outputs)
        attempt.hidden_from = math.inf if index is None else index
        self._subscribers.notify(attempt.tenant, attempt.task.id)
