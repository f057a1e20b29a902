"""Signals, and the tasks that wait for a time, a signal or a child. Pure.

A short wait stays in its instance's memory, and the attempt only reports it. Its task keeps the head of its user's line
until another task joins; the attempt is then asked to suspend. A suspended task is a stored record with a wake
condition. A signal stays in the record until an attempt reports that the journal has consumed it.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

from coordinator.api.v1.dispatch_pb2 import AttemptPause
from coordinator.api.v1.task_pb2 import Task, TaskSignal, WakeCondition
from coordinator.common.model.errors import TaskFinished
from coordinator.features.tasks.model import FINAL_STATES, state_name
from coordinator.features.tasks.waits import check_room
from worker_agent.tasks.dispatcher.decisions import failures, lifecycle
from worker_agent.tasks.dispatcher.decisions.queues import Entry, Phase
from worker_agent.tasks.dispatcher.decisions.table import TaskTable


def add_signal(table: TaskTable, task: Task, signal: TaskSignal, now_ms: int) -> None:
    """Buffer a signal and pass it on, unless the task has had it. Raises TaskFinished or QueueFull."""
    if signal.id in task.signal_ids or any(each.id == signal.id for each in task.signals):
        return
    if task.state in FINAL_STATES or (task.state == lifecycle.SEALING and not failures.is_out_of_attempts(task)):
        state = state_name(task.closing_state or task.state)
        raise TaskFinished(f"task {task.id} has already ended as {state}, so it cannot take signal {signal.name!r}")
    entry = table.entries[task.id]
    pause = table.pauses.get(entry)
    is_awaited = signal.name in (pause.wait if pause else task.wait).signals
    check_room(task.id, task.signals, signal, is_awaited)
    if not signal.sent_unix_ms:  # Otherwise an earlier pipeline stage has accepted it.
        table.holdings.check_signal(entry.user, is_awaited)
    task.signals.append(signal)
    task.signals[-1].sent_unix_ms = now_ms
    table.measure(entry)
    table.turn.changed[task.id] = task
    if entry.phase is Phase.RUNNING:
        table.turn.notice(task).signals.append(task.signals[-1])
    elif is_awaited:
        wake(table, task.id, now_ms)


def wake(table: TaskTable, task_id: str, now_ms: int) -> None:
    """Queue a task if it is suspended. Its record must be in memory. Waking one too early only costs a replay."""
    if (entry := table.entries.get(task_id)) and entry.phase is Phase.SUSPENDED:
        entry.task.ClearField("wait")
        entry.task.due_unix_ms = now_ms
        table.update(entry, now_ms)


def on_pause(table: TaskTable, entry: Entry, pause: AttemptPause, now_ms: int) -> None:
    """Apply a running attempt's report about its waits."""
    task = entry.task
    if entry not in table.pauses and entry.is_serial and table.line_length(entry) > 1:
        table.turn.notice(task).must_yield = True
    table.pauses[entry] = pause
    table.hold_line(entry, now_ms)
    if lifecycle.drop_signals(task, pause.consumed) or (pause.has_progressed and task.failures):
        table.turn.changed[task.id] = task
    if task.attempts[-1].is_idle != pause.is_idle:  # Stored, because the dispatcher may die with the instance.
        task.attempts[-1].is_idle, table.turn.changed[task.id] = pause.is_idle, task
    if pause.has_progressed:  # Otherwise a few unrelated failures over months would end it.
        task.failures = task.interruptions = 0


def describe(wait: WakeCondition) -> str:
    """Say what a task waits for."""
    until = datetime.fromtimestamp(wait.until_unix_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    parts = []
    if wait.signals:
        parts.append(f"it waits for signal {_some(map(repr, wait.signals))} until {until}")
    elif wait.until_unix_ms:
        parts.append(f"it sleeps until {until}")
    if wait.children:
        parts.append(f"it awaits the result of task {_some(wait.children, 1)}")
    return ", and ".join(parts)


def _some(names: Iterable[str], count: int = 5) -> str:
    names = list(names)
    return " or ".join(names[:count]) + (f" and {len(names) - count} more" if len(names) > count else "")
