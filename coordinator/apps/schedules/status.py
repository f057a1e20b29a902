"""Decide what a schedule does next. No I/O; the functions that take a status to advance change it in place.

One write claims a run and stores its task. Times that pass while it is unfinished are skipped, and
all times that passed before a claim count as one. So runs never overlap, and an outage is followed by one run.
"""

from __future__ import annotations

import hashlib
import math
from copy import copy
from typing import NamedTuple

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleInfo, ScheduleStatus
from coordinator.apps.schedules.model import time_after
from coordinator.common.model.keys import SYSTEM_PREFIX, TIMER_PREFIX
from coordinator.fleet.tasks.model import ERROR_CHARS_MAX

FINISHED_KEPT_MS = 86_400_000
"""How long a one-time schedule stays visible after its run."""


class Rows(NamedTuple):
    """The two stored rows of a schedule. A version is 0 if the row does not exist."""

    name: str
    definition: ScheduleDefinition | None
    status: ScheduleStatus
    definition_version: int = 0
    status_version: int = 0


def timer_key(name: str, at_ms: int) -> str:
    """Return the key of the row that makes a user's owner look at a schedule. Any write of a schedule adds one."""
    return f"{TIMER_PREFIX}{at_ms:014d}/s{name}"


def describe(rows: Rows) -> ScheduleInfo:
    """Return an adopted schedule as callers see it."""
    info = ScheduleInfo(name=rows.name, definition=rows.definition or rows.status.finished, status=rows.status)
    if is_spent(rows):
        info.status.finished.CopyFrom(info.definition)
    return info


def digest(definition: ScheduleDefinition) -> bytes:
    """Identify a definition, regardless of when and where it was written."""
    timeless = copy(definition)
    timeless.changed_unix_ms, timeless.instance_pool = 0, ""
    return hashlib.blake2b(timeless.SerializeToString(), digest_size=12).digest()


def has_open_run(status: ScheduleStatus) -> bool:
    """Return whether a run is claimed and not known to have ended."""
    return status.HasField("last_run") and not status.last_run.finished_unix_ms


def is_current(rows: Rows) -> bool:
    """Return whether the last run is one of the present definition."""
    return rows.definition is not None and rows.status.last_run.definition_digest == digest(rows.definition)


def is_adopted(rows: Rows) -> bool:
    """Return whether the status accounts for the definition, or for its deletion."""
    definition, status = rows.definition, rows.status
    if definition is None:
        return not status.HasField("timing")
    # A one-time schedule that has been claimed is due again only if it was replaced with something else.
    is_renewed = bool(definition.timing.at_unix_ms) and not status.next_unix_ms and not is_current(rows)
    return status.timing == definition.timing and not is_renewed


def adopt(user: str, rows: Rows) -> None:
    """Account for a new or deleted definition. A replacement with the same timing keeps the next time."""
    definition, status = rows.definition, rows.status
    if is_adopted(rows):
        return
    if definition is None:
        run = copy(status.last_run) if has_open_run(status) else None
        status.CopyFrom(ScheduleStatus(runs=status.runs, last_run=run, timer_unix_ms=status.timer_unix_ms))
        return
    has_run = status.HasField("finished") and is_current(rows)  # Repeating the call must not repeat the run.
    status.ClearField("finished")
    status.timing.CopyFrom(definition.timing)
    status.next_unix_ms = 0 if has_run else time_after(user, rows.name, definition.timing, definition.changed_unix_ms)


def rewind(user: str, rows: Rows, now_ms: int) -> None:
    """Continue from `now_ms` if the clock was set back by more than one of the schedule's times.

    A single time is passed over instead, so that a daily schedule that ran early does not run twice.
    """
    status = rows.status
    if status.timing.at_unix_ms or status.next_unix_ms <= now_ms:
        return
    first_ms = time_after(user, rows.name, status.timing, now_ms)
    second_ms = time_after(user, rows.name, status.timing, first_ms) if first_ms else 0
    if 0 < second_ms < status.next_unix_ms:
        status.next_unix_ms = first_ms


def is_spent(rows: Rows) -> bool:
    """Return whether an adopted one-time schedule has had its run."""
    return bool(rows.status.timing.at_unix_ms) and not rows.status.next_unix_ms and not has_open_run(rows.status)


def retire(rows: Rows) -> None:
    """Keep what there is to show of a spent schedule, whose definition is deleted."""
    assert rows.definition is not None
    rows.status.finished.CopyFrom(rows.definition)
    rows.status.finished.arguments = ""
    rows.status.ClearField("timing")
    rows.status.is_paused = False


def idle_until_ms(rows: Rows) -> float:
    """Return when the schedule next needs attention: 0 for now, or infinity."""
    status = rows.status
    if not is_adopted(rows) or is_spent(rows):
        return 0
    if has_open_run(status):  # The end of its task sets a timer.
        return math.inf
    if rows.definition is not None:
        return math.inf if status.is_paused else status.next_unix_ms or math.inf
    if status.HasField("finished"):
        return status.last_run.finished_unix_ms + FINISHED_KEPT_MS
    return 0 if rows.status_version else math.inf


def is_recurrence_due(rows: Rows, now_ms: int) -> bool:
    """Return whether the next step of a recurring schedule is to claim a run."""
    is_recurring = rows.definition is not None and not rows.definition.timing.at_unix_ms
    return is_recurring and is_adopted(rows) and idle_until_ms(rows) <= now_ms


def submission(user: str, name: str, definition: ScheduleDefinition) -> task_pb2.TaskSubmission:
    """Return the submission of a run, without its id."""
    return task_pb2.TaskSubmission(
        name=definition.task,
        arguments=definition.arguments,
        user=user,
        priority=definition.priority,
        priority_max=definition.priority_max,
        idempotency_key=f"{SYSTEM_PREFIX}schedule/{name}",
        schedule=name,
    )


def claim(user: str, rows: Rows, task_id: str, now_ms: int) -> None:
    """Start a run that stands for every time up to now."""
    definition, status = rows.definition, rows.status
    assert definition is not None
    status.runs += 1
    run = status.last_run
    run.Clear()
    run.task_id, run.due_unix_ms, run.claimed_unix_ms = task_id, status.next_unix_ms, now_ms
    run.definition_digest = digest(definition)
    run.timing.CopyFrom(status.timing)
    status.next_unix_ms = 0 if status.timing.at_unix_ms else time_after(user, rows.name, status.timing, now_ms)


def claim_redrive(status: ScheduleStatus, task: task_pb2.Task, now_ms: int) -> None:
    """Make a dead or expired run the open one. It keeps the last run's digest, so a one-time schedule stays spent."""
    run = status.last_run
    if run.task_id != task.id:
        run.task_id, run.due_unix_ms = task.id, task.submitted_unix_ms
    run.claimed_unix_ms = now_ms
    run.state, run.finished_unix_ms, run.error = task_pb2.TASK_STATE_UNSPECIFIED, 0, ""


def note_error(status: ScheduleStatus, error: str, at_ms: int) -> None:
    """Record an error of the last run."""
    status.last_run.error = status.last_error = error[:ERROR_CHARS_MAX]
    status.last_error_unix_ms = at_ms


def finish(user: str, rows: Rows, task: task_pb2.Task) -> None:
    """End the run with its task's final record."""
    status, run = rows.status, rows.status.last_run
    run.state, run.finished_unix_ms, run.error = task.state, task.finished_unix_ms, ""
    if task.state == task_pb2.TASK_STATE_EXPIRED:  # Its own error can describe the tasks of other users.
        note_error(status, "the task expired while it was waiting for an instance", task.finished_unix_ms)
        if not task.attempts and not task.pipeline.stage and task.run_unix_ms == task.submitted_unix_ms:
            make_due_again(rows)
            return
    elif task.error:
        note_error(status, task.error, task.finished_unix_ms)
    if not status.timing.at_unix_ms and 0 < status.next_unix_ms <= task.finished_unix_ms:
        status.next_unix_ms = time_after(user, rows.name, status.timing, task.finished_unix_ms)


def make_due_again(rows: Rows) -> None:
    """Give back the time of a run that never started, unless the schedule has other times now."""
    status, run = rows.status, rows.status.last_run
    if run.timing == status.timing:
        status.next_unix_ms = run.due_unix_ms
