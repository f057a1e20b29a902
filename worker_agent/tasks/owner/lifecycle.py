"""The lifecycle of one task record. Pure. Every change of state is checked against `TRANSITIONS`.

Failures, lost attempts, pauses and the length of an outage all count from the task's last finished step or commit
point.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Collection

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, AttemptUsage
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.runtime.backoff import backoff_s
from coordinator.features.tasks.model import (
    CLASSES,
    ERROR_CHARS_MAX,
    NEVER_MS,
    REDRIVABLE_STATES,
    RETRIED_OUTCOMES,
    state_name,
)
from coordinator.features.tasks.settings import TaskSettings
from coordinator.features.tasks.waits import WAIT_S_MAX, is_awaited

WAITING = task_pb2.TASK_STATE_WAITING
RUNNING = task_pb2.TASK_STATE_RUNNING
SUCCEEDED = task_pb2.TASK_STATE_SUCCEEDED
FAILED = task_pb2.TASK_STATE_FAILED
CANCELLED = task_pb2.TASK_STATE_CANCELLED
EXPIRED = task_pb2.TASK_STATE_EXPIRED
FORWARDED = task_pb2.TASK_STATE_FORWARDED
TAKEN = task_pb2.TASK_STATE_TAKEN
TRANSITIONS = {
    WAITING: {RUNNING, TAKEN, FAILED, CANCELLED, EXPIRED},
    TAKEN: {WAITING, SUCCEEDED, FAILED, CANCELLED, EXPIRED},
    RUNNING: {WAITING, SUCCEEDED, FORWARDED, FAILED, CANCELLED, EXPIRED},
    FAILED: {WAITING},  # An operator redrives a dead letter.
    EXPIRED: {WAITING},
}
ATTEMPTS_KEPT = 10
SIGNAL_IDS_KEPT = 16
ERROR_CODE_CHARS_MAX = 64
CANCEL_REASON = "a caller cancelled it"
FREE_LOSSES = 3
"""This many lost attempts are not counted as failures. Further ones are, because the task may be killing its
machines."""
OUTAGE_S_MAX = 3_600.0
OUTAGE_DELAY_S_MIN, OUTAGE_DELAY_S_MAX = 0.1, 30.0
"""Bounds of the retry delay in an outage. The maximum also spreads out the retries once the outage has ended."""
PAUSE_DELAY_S_MIN, PAUSE_DELAY_S_MAX = 1.0, 600.0


def move(task: Task, state: task_pb2.TaskState.ValueType) -> None:
    """Change a task's state."""
    if state not in TRANSITIONS.get(task.state, ()):
        raise AssertionError(f"task {task.id}: invalid transition from {state_name(task.state)} to {state_name(state)}")
    task.state = state


def finish(row: TaskRow, state: task_pb2.TaskState.ValueType, now_ms: int, error: str = "") -> None:
    """Move a task to a final state."""
    move(task := row.task, state)
    task.finished_unix_ms, task.error = now_ms, error[:ERROR_CHARS_MAX]
    task.ClearField("wait")
    if task.signals and state not in REDRIVABLE_STATES and state != FORWARDED:
        drop_signals(row, [each.id for each in task.signals])


def drop_signals(row: TaskRow, ids: Collection[str]) -> None:
    """Remove those of a task's pending signals that have one of the ids."""
    dropped = [index for index, each in enumerate(row.task.signals) if each.id in ids]
    row.signal_ids.extend(row.task.signals[index].id for index in dropped)
    del row.signal_ids[:-SIGNAL_IDS_KEPT]
    for index in reversed(dropped):
        del row.task.signals[index]


def start_attempt(task: Task, instance_id: str, incarnation: str, due_ms: int, now_ms: int) -> None:
    """Move a waiting task to RUNNING, and add an attempt on an instance to its record."""
    move(task, RUNNING)
    task.ClearField("wait")
    number = task.attempts[-1].number + 1 if task.attempts else 1
    task.latency_origin_unix_ms = task.latency_origin_unix_ms or due_ms
    del task.attempts[: 1 - ATTEMPTS_KEPT]
    task.attempts.add(number=number, instance_id=instance_id, incarnation=incarnation, started_unix_ms=now_ms)


def note_usage(task: Task, usage: AttemptUsage) -> None:
    """Record the model calls of the running attempt so far."""
    attempt = task.attempts[-1]
    task.tokens += usage.tokens - attempt.tokens
    task.output_tokens += usage.output_tokens - attempt.output_tokens
    attempt.tokens, attempt.output_tokens = usage.tokens, usage.output_tokens
    attempt.cost_usd, attempt.unpriced_calls = usage.cost_usd, usage.unpriced_calls
    attempt.cached_tokens = usage.cached_tokens


def note_progress(task: Task) -> None:
    """Reset a task's counts of failures, lost attempts and pauses, and its outage, because it has made progress."""
    task.failures = task.losses = task.pauses = task.outage_unix_ms = 0


def end_attempt(
    row: TaskRow,
    result: AttemptResult,
    now_ms: int,
    settings: TaskSettings,
    rng: random.Random,
    *,
    backs_off: bool,
    was_idle: bool,
) -> None:
    """Record the end of the running attempt, and finish or requeue the task.

    Args:
        was_idle: The handler was only waiting, so a crash of its process was probably caused by another task.
    """
    task, outcome = row.task, result.outcome
    attempt = task.attempts[-1]
    attempt.finished_unix_ms, attempt.outcome = now_ms, outcome
    row.ClearField("interruption")
    if outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
        task.result, task.finish_reason = result.result, result.finish_reason[:ERROR_CODE_CHARS_MAX]
        task.pauses, task.outage_unix_ms, task.awaited_resident = 0, 0, ""
        has_next = task.pipeline.stage + 1 < len(task.pipeline.definition.stages)
        finish(row, FORWARDED if has_next else SUCCEEDED, now_ms)
        return
    attempt.error, task.awaited_resident = result.error[:ERROR_CHARS_MAX], result.resident[:ERROR_CODE_CHARS_MAX]
    attempt.is_over_quota = result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER
    task.isolate |= result.isolate or outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED
    is_loss = outcome == task_pb2.ATTEMPT_OUTCOME_LOST or (was_idle and outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED)
    is_final = result.is_final or outcome == task_pb2.ATTEMPT_OUTCOME_REJECTED
    task.losses += is_loss
    is_failure = task.losses > FREE_LOSSES if is_loss else is_final or outcome in RETRIED_OUTCOMES
    task.failures += is_failure
    task.pauses = task.pauses + 1 if outcome == task_pb2.ATTEMPT_OUTCOME_PAUSED else 0
    task.outage_unix_ms = (task.outage_unix_ms or now_ms) if outcome == task_pb2.ATTEMPT_OUTCOME_OUTAGE else 0
    if outcome == task_pb2.ATTEMPT_OUTCOME_INTERRUPTED:
        task.interruptions += 1
        task.restarts += not result.steps_aside
    if task.cancel_requested:
        finish(row, CANCELLED, now_ms, CANCEL_REASON)
    elif task.has_deadline and now_ms >= task.expires_unix_ms:
        finish(row, EXPIRED, now_ms, "the deadline passed while it was running")
    elif task.has_deadline and result.is_child_late:
        finish(row, EXPIRED, now_ms, f"a child could not finish before the deadline: {attempt.error}")
    elif is_final or task.failures >= task.attempts_max:
        finish(row, FAILED, now_ms, attempt.error)
        task.error_code = result.error_code[:ERROR_CODE_CHARS_MAX]
    elif task.outage_unix_ms:
        _wait_out_outage(row, max(0, result.retry_after_s), now_ms, settings, rng)
    elif task.pauses:
        delay_s = backoff_s(task.pauses, PAUSE_DELAY_S_MIN, PAUSE_DELAY_S_MAX) * rng.uniform(0.8, 1)
        _suspend(task, task_pb2.WakeCondition(until_unix_ms=now_ms + round(1000 * delay_s)), now_ms)
    elif result.retry_after_s > WAIT_S_MAX:
        finish(row, FAILED, now_ms, f"it asked for a delay of {result.retry_after_s:g} s; use at most 366 days")
    elif outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED:
        task.losses = 0  # It has replayed its whole journal without killing a machine.
        _suspend(task, result.wait, now_ms)
    else:
        delay_s = max(0, result.retry_after_s)
        if not delay_s and is_failure and backs_off:
            delay_s = backoff_s(task.failures, settings.backoff_s * rng.uniform(1, 1.25), settings.backoff_s_max)
        move(task, WAITING)
        task.due_unix_ms = now_ms + math.ceil(round(delay_s * 1000, 3))
        if not task.has_deadline:  # The time to live counts only the time during which the task is due but not running.
            task.expires_unix_ms += max(0, task.due_unix_ms - attempt.started_unix_ms)


def _wait_out_outage(row: TaskRow, asked_s: float, now_ms: int, settings: TaskSettings, rng: random.Random) -> None:
    """Schedule a retry during a provider outage, or fail the task if the outage would exceed `OUTAGE_S_MAX`.

    The delay grows with the length of the outage so far. It is at least `asked_s`, the provider's requested delay.
    """
    task, lasted_s = row.task, (now_ms - row.task.outage_unix_ms) / 1000
    if lasted_s + asked_s > OUTAGE_S_MAX and not (task.has_deadline and row.traits.outlasts_outages):
        asked = f", and was asked to wait {asked_s:.0f} s more" if asked_s else ""
        finish(row, FAILED, now_ms, f"it gave up after an outage of {lasted_s:.0f} s{asked}: {task.attempts[-1].error}")
        return
    spread_s = min(max(lasted_s, asked_s / 2, settings.backoff_s, OUTAGE_DELAY_S_MIN), OUTAGE_DELAY_S_MAX) / 2
    move(task, WAITING)
    task.due_unix_ms = now_ms + math.ceil(1000 * (max(asked_s, spread_s) + rng.uniform(0, spread_s)))
    if not task.has_deadline:
        task.expires_unix_ms = NEVER_MS


def _suspend(task: Task, wait: task_pb2.WakeCondition, now_ms: int) -> None:
    move(task, WAITING)
    task.due_unix_ms = now_ms
    if not task.has_deadline:
        task.expires_unix_ms = NEVER_MS
    # A signal may have arrived while the handler was suspending.
    if (wait.until_unix_ms or wait.children) and not any(is_awaited(wait, each) for each in task.signals):
        task.wait.CopyFrom(wait)
        task.due_unix_ms = max(now_ms, wait.until_unix_ms or NEVER_MS)


def wake(task: Task, now_ms: int) -> None:
    """End a suspended task's wait. Waking one too early only costs a replay."""
    task.ClearField("wait")
    task.due_unix_ms = min(task.due_unix_ms, now_ms)
    task.latency_origin_unix_ms += max(0, task.due_unix_ms - task.attempts[-1].finished_unix_ms)


def redrive(task: Task, now_ms: int) -> None:
    """Requeue a dead letter or an expired task with a new attempt budget and time to live."""
    move(task, WAITING)
    note_progress(task)
    task.finished_unix_ms = task.started_unix_ms = task.latency_origin_unix_ms = 0
    task.has_deadline = task.cancel_requested = task.has_output = False
    task.error = task.error_code = task.taker_id = ""
    task.run_unix_ms = max(now_ms, task.run_unix_ms + 1)
    task.due_unix_ms, task.expires_unix_ms = now_ms, now_ms + round(CLASSES[task.priority].ttl_s * 1000)


def next_stage(task: Task, now_ms: int) -> task_pb2.TaskSubmission:
    """Return the submission, without its id, that continues a forwarded pipeline item."""
    position = task_pb2.PipelinePosition()
    position.CopyFrom(task.pipeline)
    position.stage, position.instance_pool = position.stage + 1, ""
    stage, result = position.definition.stages[position.stage], task.result or "null"
    return task_pb2.TaskSubmission(
        name=stage.task,
        arguments=f"{{{json.dumps(stage.parameter)}:{result}}}" if stage.parameter else result,
        user=task.user,
        priority=task.priority,
        priority_max=task.priority_max,
        deadline_s=time_left_s(task, now_ms) if task.has_deadline else 0,
        idempotency_key=f"{task.id}/{task.sequence}",
        trace_context=task.trace_context,
        parent_id=task.id,
        caller_id=task.caller_id,
        attempts_max=position.attempts_max,
        timeout_s=position.timeout_s,
        pipeline=position,
        schedule=task.schedule,
        is_committed=True,
    )


def time_left_s(task: Task, now_ms: int) -> float:
    """Return the time until a task's deadline, which is never 0."""
    return max(1, task.expires_unix_ms - now_ms) / 1000
