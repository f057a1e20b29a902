"""Run serial tasks in order, and handle the messages that arrive while one runs. Pure.

A *line* is a FIFO queue of one user's serial tasks, of which only the head may run. A task joins its line when it is
due, and stays at the head through its retries. It leaves when it ends, when it is paused, when it is suspended at a
commit point, or when it is interrupted and requeued behind a newer message ("steps aside").

A *message* is a serial task that has not started, behind a running task (a *turn*) of the same name and thread. The
running task can *take* it with `ctx.take_pending`. That only reserves the message: it becomes TAKEN and keeps its
place. When the taker commits, the message becomes part of its turn permanently. If the taker leaves the line without
committing, the message becomes WAITING again.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from itertools import islice
from typing import TYPE_CHECKING

from coordinator.api.v1.dispatch_pb2 import AttemptNotice, TakeRequest
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.blobs.reference import split_reference
from coordinator.features.tasks.model import CLASSES, INTERRUPTIONS_MAX, TAKEN_MAX
from worker_agent.tasks.dispatcher.queues import Phase, QueueEntry
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.rows import RELATIVES, Home, log_prefix

if TYPE_CHECKING:
    from worker_agent.tasks.owner.attempts import OwnerAttempt

SEARCHED_MAX = 1_000
"""The most tasks of a line that one request examines."""
PAGE_BYTES = 256 << 10
"""A reply to `take` includes no further messages once their arguments have this total size."""
PAGE_BLOB_BYTES = 64 << 20
"""The same limit for arguments that are stored as blobs, which the handler downloads."""
OFFSET_MAX = 1 << 29
UNSTORED_OUTPUTS_MAX = 50_000
"""An upper bound for the output values that are not stored yet: a handler blocks at 512 KiB of them, and each takes
over 11 bytes."""


class LiveTask(QueueEntry):
    """A task in its owner's memory. Its row is read when it is needed, unless the task is running."""

    __slots__ = ("attempt", "draft", "home", "is_suspended", "line", "resident")

    def __init__(self, task: Task, home: Home) -> None:
        super().__init__(task, home.owner)
        self.home = home
        self.line: Line | None = None
        self.attempt: OwnerAttempt | None = None
        self.is_suspended = task.HasField("wait")
        self.resident = task.awaited_resident
        self.draft: Draft | None = None
        """The draft of a thread's turn. It is built on first use."""


class Line:
    """One user's serial tasks that must run one at a time."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.tasks: OrderedDict[LiveTask, None] = OrderedDict()
        self.names = Counter[str]()
        self.reserved: dict[LiveTask, int] = {}
        """The messages that the head has taken and not committed. Each has the number of values that an earlier owner
        may have shown to its readers without storing them."""
        self.held_until_ms = 0
        """When the head's last intentional wait ends. The time to live of the tasks behind it counts from then."""

    @property
    def head(self) -> LiveTask:
        """The task that may run."""
        return next(iter(self.tasks))


def line_name(entry: LiveTask, row: TaskRow) -> str:
    """Return the name of the line that a serial task should join.

    Each pool has its own line, and so does each pipeline stage, or back pressure could deadlock. If a deployment has
    moved a task name to another pool, new tasks join the line that still holds earlier ones. A thread has one line for
    all pools.
    """
    task = row.task
    if task.is_serial_in_thread and task.thread:
        return f"/{task.thread}"
    if row.traits.has_own_line:
        return f"//{task.name}"
    name = entry.stage or entry.pool
    for line in entry.home.lines.values() if not entry.stage else ():
        if line.name != name and "/" not in line.name and line.names[entry.name]:
            return line.name
    return name


def join(entry: LiveTask, name: str) -> None:
    """Add a task to the end of a line."""
    if (line := entry.home.lines.get(name)) is None:
        line = entry.home.lines[name] = Line(name)
    entry.line, line.tasks[entry] = line, None
    line.names[entry.name] += 1


def leave(entry: LiveTask, outputs: int = 0) -> None:
    """Remove a task from its line, if any. If it was the head, free its reserved messages and release the next task.

    `outputs` is the number of the task's output entries, which the readers of those messages may have seen.
    """
    if (line := entry.line) is None:
        return
    was_head, entry.line = line.head is entry, None
    del line.tasks[entry]
    line.names[entry.name] -= 1
    line.reserved.pop(entry, None)
    if not line.tasks:
        del entry.home.lines[line.name]
    elif was_head:
        reserved, line.reserved = line.reserved, {}
        for message, unstored in reserved.items():
            _give_back(message, outputs + unstored)
        if line.tasks and line.head.phase is Phase.SERIAL:
            entry.home.owner.release(line.head)


def _give_back(message: LiveTask, taker_outputs: int) -> None:
    home, owner = message.home, message.home.owner
    task, now_ms = (row := owner.row_of(message)).task, owner.clock.wall_ms()
    lifecycle.move(task, lifecycle.WAITING)
    home.owner.notify(home, task.taker_id)
    task.taker_id = ""
    # The message's readers have seen the taker's output. Reserve one more position, for its retraction.
    if taker_outputs:
        task.output_offset = min(task.output_offset + taker_outputs + 1, OFFSET_MAX)
    if task.cancel_requested:
        lifecycle.finish(row, lifecycle.CANCELLED, now_ms, lifecycle.CANCEL_REASON)
    elif not task.has_deadline:
        task.expires_unix_ms = max(task.expires_unix_ms, now_ms + round(CLASSES[task.priority].ttl_s * 1000))
    owner.place(home, row)
    owner.notify(home, task.id)


def take(taker: LiveTask, taker_task: Task, request: TakeRequest) -> list[Task]:
    """Reserve messages for a running task, and return their ids and arguments in order."""
    # Each item of a pipeline needs a result of its own for the next stage.
    if (line := taker.line) is None or taker.stage:
        return []
    home, owner, taken = taker.home, taker.home.owner, list[Task]()
    recorded, known, room = set(request.recorded_ids), set(request.known_ids), min(request.room, TAKEN_MAX)
    size_bytes = blob_bytes = 0
    for entry in list(islice(line.tasks, 1, SEARCHED_MAX)):
        has_room = room and size_bytes < PAGE_BYTES and blob_bytes < PAGE_BLOB_BYTES
        if entry.name != taker.name or entry.has_run or entry.id in known or not (has_room or entry.id in recorded):
            continue
        if (row := owner.row_of(entry)).task.thread != taker_task.thread:
            continue
        if not _may_take(taker_task, row.task) or len(taken) == TAKEN_MAX:
            room = 0  # Later messages must not overtake it.
            continue
        room -= entry.id not in recorded
        if entry.phase is not Phase.TAKEN:
            lifecycle.move(row.task, lifecycle.TAKEN)
            row.task.taker_id, row.task.error = taker.id, ""
            line.reserved[entry] = 0
            owner.move(entry, Phase.TAKEN)
            owner.dispatcher.pool(entry.pool).forecast.merging.add(entry.name)
            owner.store(home, row)
            owner.notify(home, entry.id)
        taken.append(Task(id=entry.id, arguments=(arguments := home.arguments(row))))
        size_bytes += len(arguments)
        if large := split_reference(arguments):
            blob_bytes += large[1].size_bytes
    return taken


def _may_take(taker: Task, message: Task) -> bool:
    """Return whether a running task may take a message.

    A taken message ends with its taker, so a message with a deadline needs a taker whose deadline is no later. A
    message with pending signals must run by itself to consume them.
    """
    ends_in_time = taker.has_deadline and taker.expires_unix_ms <= message.expires_unix_ms
    return not message.attempts and not message.signals and (ends_in_time or not message.has_deadline)


def merge(taker: LiveTask, taker_row: TaskRow, message_ids: list[str]) -> None:
    """Make reserved messages part of a turn that is committing. From now on they only wait for its end."""
    home, owner = taker.home, taker.home.owner
    for entry in map(owner.entries.get, message_ids):
        if entry and taker.line and entry in taker.line.reserved:
            row = owner.row_of(entry)
            owner.forget(entry)
            owner.store(home, row)
            home.put(log_prefix(taker_row) + RELATIVES + entry.id, b"taken")
            taker_row.has_relatives = True


def interrupt(message: LiveTask, message_task: Task) -> None:
    """Ask the turn in progress to stop for a message that has just been submitted.

    A turn that waits for a retry or a child is asked in its next attempt.
    """
    if message.line is None or (turn := message.line.head) is message:
        return
    owner = turn.home.owner
    task = (row := owner.row_of(turn)).task
    if turn.name != message.name or task.thread != message_task.thread or turn.id == message_task.caller_id:
        return
    if task.attempts and task.interruptions < INTERRUPTIONS_MAX:
        row.interruption.message_id, row.interruption.may_take = message.id, _may_take(task, message_task)
        if turn.attempt:
            turn.attempt.notify(AttemptNotice(interruption=row.interruption))
        elif task.HasField("wait"):
            lifecycle.wake(task, owner.clock.wall_ms())
            owner.place(turn.home, row)
            return
        owner.save(turn.home, row)
