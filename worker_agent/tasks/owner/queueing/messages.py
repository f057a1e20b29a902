"""Handle the serial tasks that arrive while one runs. No I/O.

A *message* is a serial task that has not started, behind a running task (a *turn*) of the same name and thread. The
running task can *take* it with `ctx.take_pending`. That only reserves the message: it becomes TAKEN and keeps its
place. When the taker commits, the message becomes part of its turn permanently. If the taker leaves the line without
committing, `Placement.leave_line` makes the message WAITING again.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from coordinator.api.v1.dispatch_pb2 import AttemptNotice, TakeRequest
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.blobs.reference import split_reference
from coordinator.fleet.tasks.model import INTERRUPTIONS_MAX, TAKEN_MAX
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.queueing.lines import SEARCHED_MAX
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.store import journal, relatives
from worker_agent.tasks.owner.store.live import Line, LiveTask, OwnerAttempt
from worker_agent.tasks.owner.store.relatives import Relation, Relative
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.subscribers import Subscribers

PAGE_BYTES = 256 << 10
"""A reply to `take` includes no further messages once their arguments have this total size."""
PAGE_BLOB_BYTES = 64 << 20
"""The total size of blob arguments at which a reply to `take` is full. The handler must download these blobs."""
UNSTORED_OUTPUTS_MAX = 50_000
"""An upper bound for the output values that are not stored yet: a handler blocks at 512 KiB of them, and each takes
over 11 bytes."""


class Messages:
    """Lets a running serial task take over the tasks queued behind it (messages), and lets new ones interrupt it."""

    def __init__(
        self, dispatcher: Dispatcher, *, table: TaskTable, placement: Placement, subscribers: Subscribers
    ) -> None:
        self._dispatcher = dispatcher
        self._table = table
        self._placement = placement
        self._subscribers = subscribers

    def take(self, attempt: OwnerAttempt, request: TakeRequest) -> list[Task]:
        """Reserve queued tasks for a handler's `ctx.take_pending`, and return their ids and arguments in order."""
        taker = attempt.entry
        line = taker.line
        if line is None or taker.stage:  # Each item of a pipeline needs a result of its own for the next stage.
            return []
        known_ids = set(request.known_ids)
        recorded_ids = set(request.recorded_ids)  # An earlier attempt took these. Its replay gets them without room.
        room = min(request.room, TAKEN_MAX)
        size_bytes = 0
        blob_bytes = 0
        taken: list[Task] = []
        for entry in list(islice(line.tasks, 1, SEARCHED_MAX)):
            if entry.name != taker.name or entry.has_run or entry.id in known_ids:
                continue
            is_recorded = entry.id in recorded_ids
            has_room = room > 0 and size_bytes < PAGE_BYTES and blob_bytes < PAGE_BLOB_BYTES
            if not (has_room or is_recorded):
                continue
            row = self._table.row_of(entry)
            if row.task.thread != attempt.task.thread:
                continue
            if not _may_take(attempt.task, row.task) or len(taken) == TAKEN_MAX:
                room = 0  # Later messages must not overtake it.
                continue
            if not is_recorded:
                room -= 1
            if entry.phase is not Phase.TAKEN:
                self._reserve(line, entry, row)
            arguments = journal.read_arguments(entry.tenant, row)
            taken.append(Task(id=entry.id, arguments=arguments))
            size_bytes += len(arguments)
            blob_bytes += _blob_bytes(arguments)
        return taken

    def _reserve(self, line: Line, message: LiveTask, row: TaskRow) -> None:
        lifecycle.move(row.task, lifecycle.TAKEN)
        row.task.taker_id = line.head.id
        row.task.error = ""
        line.reserved[message] = 0
        self._placement.move(message, Phase.TAKEN)
        self._dispatcher.pool(message.pool).forecast.merging.add(message.name)
        self._table.store(message.tenant, row)
        self._subscribers.notify(message.tenant, message.id)

    def merge(self, attempt: OwnerAttempt, message_ids: Iterable[str]) -> None:
        """Make reserved messages part of a turn that is committing. From now on they only wait for its end."""
        line = attempt.entry.line
        for message_id in message_ids:
            message = self._table.entries.get(message_id)
            if message and line and message in line.reserved:  # An instance can name any task.
                row = self._table.row_of(message)
                self._placement.forget(message)
                self._table.store(attempt.tenant, row)
                if row.keeps_key and attempt.task.cluster_version:  # The message's outcome is in its taker.
                    attempt.row.keeps_key = True
                relatives.add(attempt.tenant, attempt.row, Relative(message_id, Relation.TAKEN))

    def interrupt(self, message: LiveTask, message_task: Task) -> None:
        """Ask the turn in progress to stop for a message that has just been submitted.

        A turn that waits for a retry or a child is asked in its next attempt.
        """
        if message.line is None or message.line.head is message:
            return
        turn = message.line.head
        row = self._table.row_of(turn)
        task = row.task
        if turn.name != message.name or task.thread != message_task.thread:
            return
        if turn.id == message_task.caller_id:  # A turn is not interrupted by its own child.
            return
        # A turn that has not started has nothing to stop. The limit lets a turn finish under a stream of messages.
        if not task.attempts or task.interruptions >= INTERRUPTIONS_MAX:
            return
        row.interruption.message_id = message.id
        row.interruption.may_take = _may_take(task, message_task)
        if turn.attempt:
            turn.attempt.notify(AttemptNotice(interruption=row.interruption))
            self._table.save(turn.tenant, row)
        elif task.HasField("wait"):
            self._placement.wake(turn.tenant, row)
        else:
            self._table.save(turn.tenant, row)


def _may_take(taker: Task, message: Task) -> bool:
    """Return whether a running task may take a message."""
    if message.attempts or message.signals:  # It must run by itself, to replay its journal or consume its signals.
        return False
    if not message.has_deadline:
        return True
    # A taken message ends with its taker, so that must not end later.
    return taker.has_deadline and taker.expires_unix_ms <= message.expires_unix_ms


def _blob_bytes(arguments: str) -> int:
    """Return the size of the blob that some arguments refer to, or 0."""
    large = split_reference(arguments)
    if not large:
        return 0
    _, reference, _ = large
    return reference.size_bytes
