"""Measure how long a task takes to start, to give its first output and to succeed. Pure.

Each is observed once per run of a task, from when the task was first due. Time that the task asked for does not count:
its delay, its waits for a time, a signal or a child, and the delay of a `RetryAfter`. Failed attempts, their backoff
and throttling do count, because the caller waits through them.
"""

from __future__ import annotations

from coordinator.api.v1.dispatch_pb2 import AttemptResult, AttemptTiming
from coordinator.api.v1.task_pb2 import ATTEMPT_OUTCOME_FAILED, ATTEMPT_OUTCOME_SUSPENDED, Task
from worker_agent.tasks.dispatcher.decisions.queues import Entry


def on_claim(entry: Entry) -> None:
    """Start or continue a task's clock. Call it before the attempt is added."""
    task = entry.task
    if not task.latency_origin_unix_ms:
        task.latency_origin_unix_ms = entry.due_ms
    elif task.attempts and task.attempts[-1].outcome == ATTEMPT_OUTCOME_SUSPENDED:
        task.latency_origin_unix_ms += max(0, entry.due_ms - task.attempts[-1].finished_unix_ms)
    entry.has_output, entry.timing = task.has_output, None


def on_start(entry: Entry, started_ms: int, now_ms: int) -> int | None:
    """Note that a handler has started. Return how long the task waited, or None if it had started before."""
    task = entry.task
    if task.started_unix_ms:
        return None
    # The instance's clock can be a few milliseconds off.
    task.started_unix_ms = min(max(started_ms, task.attempts[-1].started_unix_ms), now_ms)
    return max(0, task.started_unix_ms - (task.latency_origin_unix_ms or entry.due_ms))


def elapsed_ms(entry: Entry, now_ms: int) -> int:
    """Return the latency of a running task so far."""
    origin_ms = entry.task.latency_origin_unix_ms or entry.due_ms
    return max(0, now_ms - origin_ms - _idle_ms(entry.task, entry.timing, now_ms))


def busy_ms(entry: Entry, now_ms: int) -> int:
    """Return for how long a running attempt has used its slot."""
    return max(0, now_ms - entry.task.attempts[-1].started_unix_ms - _idle_ms(entry.task, entry.timing, now_ms))


def on_end(entry: Entry, result: AttemptResult, now_ms: int) -> None:
    """Take the time that an attempt has asked for off its task's clock."""
    task = entry.task
    asked_ms = _idle_ms(task, entry.timing, now_ms)
    if result.outcome == ATTEMPT_OUTCOME_FAILED and 0 < result.retry_after_s < 1e10:
        asked_ms += round(1000 * result.retry_after_s)
    task.latency_origin_unix_ms = (task.latency_origin_unix_ms or entry.due_ms) + asked_ms
    task.has_output, entry.timing = entry.has_output, None


def _idle_ms(task: Task, timing: AttemptTiming | None, now_ms: int) -> int:
    if timing is None:
        return 0
    idle_ms = timing.idle_ms + now_ms - (timing.idle_since_unix_ms or now_ms)
    return max(0, min(idle_ms, now_ms - task.attempts[-1].started_unix_ms))
