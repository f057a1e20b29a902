"""Messages that arrive during a turn: which ones the turn takes, which ones interrupt it, and how they end. Pure.

A message is a serial task that has not started and is in line behind a running task of the same name. Taking it only
reserves it: it becomes TAKEN and keeps its place. The journals decide the rest (see ../journal/taken.py). They are
checked when the taker ends, when the message reaches the head of its line, and after a failover. A check may be stale,
which is safe because a message that returns opens its journal before it runs or ends.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from coordinator.api.v1.dispatch_pb2 import DispatcherFrame
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import PendingTask, TakePendingRequest, Task
from coordinator.features.blobs.reference import split_reference
from coordinator.features.tasks.model import CLASSES, INTERRUPTIONS_MAX, TAKEN_MAX, state_name
from worker_agent.tasks.dispatcher.decisions import lifecycle, waits
from worker_agent.tasks.dispatcher.decisions.queues import Entry, Phase
from worker_agent.tasks.dispatcher.decisions.table import TaskTable

SEARCHED_MAX = 1_000
"""How far into a line one request looks."""
PAGE_BYTES = 256 << 10
"""A response takes no further messages once their arguments have this size."""
PAGE_BLOB_BYTES = 64 << 20
"""The same for large arguments, which the handler downloads."""
OFFSET_MAX = 1 << 29
"""An instance chooses its count of outputs, which must not overflow a position."""


def candidate_ids(table: TaskTable, taker_id: str, request: TakePendingRequest) -> list[str]:
    """Return the tasks whose records `take` needs."""
    return [entry.id for entry in _candidates(table, taker_id, request)]


def _candidates(table: TaskTable, taker_id: str, request: TakePendingRequest) -> Iterator[Entry]:
    # Each item of a pipeline needs a result of its own for the next stage.
    if (taker := table.entries.get(taker_id)) is None or taker.stage:
        return
    recorded, known, room = set(request.recorded_ids), set(request.known_ids), TAKEN_MAX if request.room else 0
    for entry in islice(table.line(taker), SEARCHED_MAX):
        is_free = entry.phase is Phase.SERIAL or (entry.phase is Phase.TAKEN and entry.task.taker_id == taker_id)
        if is_free and entry.name == taker.name and entry.id not in known:
            if entry.id in recorded:
                yield entry
            elif room:
                room -= 1
                yield entry


def take(table: TaskTable, taker_id: str, request: TakePendingRequest) -> list[PendingTask] | None:
    """Reserve messages for a running attempt, in order. Return None if it is not the task's current attempt."""
    taker = table.entries.get(taker_id)
    if taker is None or taker.phase is not Phase.RUNNING or taker.task.attempts[-1].number != request.attempt:
        return None
    taken: list[PendingTask] = []
    room, size_bytes, blob_bytes = request.room, 0, 0
    for entry in list(_candidates(table, taker_id, request)):
        if entry.record is None or not _may_take(taker.task, entry.task):
            if entry.record is None or not entry.task.attempts:
                room = 0  # Later messages must not overtake it.
            continue
        if entry.id not in request.recorded_ids:
            if not room or size_bytes >= PAGE_BYTES or blob_bytes >= PAGE_BLOB_BYTES:
                continue
            room -= 1
        if entry.phase is not Phase.TAKEN:
            lifecycle.take(entry.task, taker_id)
            table.hold_for_taker(entry)
        taken.append(PendingTask(id=entry.id, arguments=entry.task.arguments))
        size_bytes += taken[-1].ByteSize()
        if large := split_reference(entry.task.arguments):
            blob_bytes += large[1].size_bytes
    return taken


def _may_take(taker: Task, message: Task) -> bool:
    """A taken message ends with its taker, so its deadline holds only if the taker's comes first.

    One that has signals needs a turn of its own to consume them.
    """
    ends_in_time = taker.has_deadline and taker.expires_unix_ms <= message.expires_unix_ms
    return not message.attempts and not message.signals and (ends_in_time or not message.has_deadline)


def is_released(table: TaskTable, task_id: str) -> bool:
    """Return whether a taken message's taker has ended or left the line, and so can no longer commit with it."""
    if (entry := table.entries.get(task_id)) is None or entry.phase is not Phase.TAKEN:
        return False
    return entry.task.taker_id not in table.entries or next(table.line(entry), None) is entry


def on_checked(
    table: TaskTable, task_id: str, head: JournalHead, taker: JournalHead, now_ms: int, *, was_released: bool
) -> bool:
    """Apply the journal heads of a taken message and of its taker. Return False if they must be read again later.

    `was_released` is `is_released` from before the heads were read. Otherwise they may predate the taker's commit.
    """
    if (entry := table.entries.get(task_id)) is None or entry.phase is not Phase.TAKEN:
        return True
    task = entry.task
    if not head.taker_id:
        if not is_released(table, task_id):
            return True
        if was_released:
            _give_back(table, entry, taker.outputs, now_ms)
        return was_released
    is_taker_queued = head.taker_id in table.entries
    if head.taker_id != task.taker_id:  # The record was rewound, and another turn has reserved it.
        table.drop_from_taker(entry)
        task.taker_id = head.taker_id
        table.hold_for_taker(entry)
    if head.state == lifecycle.SUCCEEDED:
        task.result = head.result
        lifecycle.finish(task, lifecycle.SUCCEEDED, now_ms)
    elif is_taker_queued or (taker.token and not taker.state):
        table.leave_line(entry, now_ms)
        return is_taker_queued  # Otherwise the taker's record is lost, and nothing announces its end.
    elif taker.state in (lifecycle.FAILED, lifecycle.CANCELLED, lifecycle.EXPIRED):
        error = f"task {task.taker_id}, which took it, {state_name(taker.state)}: {taker.error}"
        lifecycle.finish(task, taker.state, now_ms, error)
    else:
        lifecycle.finish(task, lifecycle.FAILED, now_ms, f"task {task.taker_id} took it, and its outcome has expired")
    task.outputs = taker.outputs
    table.drop_from_taker(entry)
    table.update(entry, now_ms)
    return True


def _give_back(table: TaskTable, entry: Entry, taker_outputs: int, now_ms: int) -> None:
    task = entry.task
    table.drop_from_taker(entry)
    lifecycle.give_back(task)
    if taker_outputs:
        task.output_offset = min(task.output_offset + taker_outputs + 1, OFFSET_MAX)
    if task.cancel_requested:
        lifecycle.begin_sealing(task, lifecycle.CANCELLED, lifecycle.CANCEL_REASON)
    elif not task.has_deadline:
        task.expires_unix_ms = max(task.expires_unix_ms, now_ms + round(CLASSES[task.priority].ttl_s * 1000))
    table.update(entry, now_ms)


def interrupt(table: TaskTable, message: Entry, now_ms: int) -> None:
    """Ask the turn in progress to stop for a message that has just been submitted.

    A turn that waits for a retry or a child is asked in its next attempt. Its record must be in memory.
    """
    if message.phase is not Phase.SERIAL:
        return
    turn = table.line_head(message)
    if turn.record is None or turn.name != message.name or turn.id == message.task.caller_id:
        return
    task = turn.task
    is_in_progress = task.attempts and task.state in (lifecycle.WAITING, lifecycle.RUNNING)
    if is_in_progress and task.interruptions < INTERRUPTIONS_MAX:
        task.interruption.message_id, task.interruption.may_take = message.id, _may_take(task, message.task)
        table.turn.changed[task.id] = task
        if turn.phase is Phase.RUNNING:
            send_interruption(task, table.turn.frames[task.attempts[-1].instance_id])
        waits.wake(table, task.id, now_ms)


def send_interruption(task: Task, frame: DispatcherFrame) -> None:
    """Add a running task's interruption, if it has one, to the frame for its instance."""
    if task.HasField("interruption"):
        frame.interruptions.add(task_id=task.id, attempt=task.attempts[-1].number, cause=task.interruption)
