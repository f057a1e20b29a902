"""Keep an app's text out of what the reader role sees of tasks. Pure.

Whatever a running handler can choose may quote a user or a key, so it is a payload: an error and its code, and the name
of a step, a signal, a schedule or a thread. The names that an app declares, such as those of its tasks, are not.
"""

from __future__ import annotations

from coordinator.api import records
from coordinator.api.v1.task_pb2 import TaskInfo
from coordinator.fleet.tasks.differences import PUBLIC_SUMMARY


def reason_for_reader(task: TaskInfo | records.TaskInfo) -> str:
    """Return why a task waits, without the cause and without the names of signals."""
    return "it waits for a signal" if task.wait.signals else task.waiting_summary


def status_of(task: TaskInfo) -> TaskInfo:
    """Return the fields that every list shows, also a reader's. A new field is hidden until it is named here."""
    return TaskInfo(
        id=task.id,
        name=task.name,
        user=task.user,
        pool=task.pool,
        priority=task.priority,
        state=task.state,
        failures=task.failures,
        attempts_max=task.attempts_max,
        cancel_requested=task.cancel_requested,
        is_paused=task.is_paused,
        outage_unix_ms=task.outage_unix_ms,
        sequence=task.sequence,
        submitted_unix_ms=task.submitted_unix_ms,
        run_unix_ms=task.run_unix_ms,
        started_unix_ms=task.started_unix_ms,
        due_unix_ms=task.due_unix_ms,
        expires_unix_ms=task.expires_unix_ms,
        has_deadline=task.has_deadline,
        finished_unix_ms=task.finished_unix_ms,
        outputs=task.outputs,
        tokens=task.tokens,
        output_tokens=task.output_tokens,
        parent_id=task.parent_id,
        next_task_id=task.next_task_id,
        taker_id=task.taker_id,
    )


def for_reader(task: TaskInfo) -> TaskInfo:
    """Return what a reader's list shows of a task."""
    shown = status_of(task)
    shown.waiting_reason = shown.waiting_summary = reason_for_reader(task)
    shown.attempts.extend(task.attempts)
    for attempt in shown.attempts:
        attempt.ClearField("error")
    if task.is_paused:
        shown.difference.id = task.difference.id
        shown.difference.location = task.difference.location
        shown.difference.summary = PUBLIC_SUMMARY
    if task.HasField("wait"):
        shown.wait.until_unix_ms = task.wait.until_unix_ms
        shown.wait.children.extend(task.wait.children)
    if task.HasField("pipeline"):
        shown.pipeline.CopyFrom(task.pipeline)
    return shown
