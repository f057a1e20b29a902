"""The lifecycle of one task record. No I/O. Every change of state is checked against `TRANSITIONS`.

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
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.runtime.backoff import backoff_s
from coordinator.fleet.tasks import differences
from coordinator.fleet.tasks.model import (
    CLASSES,
    ERROR_CHARS_MAX,
    NEVER_MS,
    REDRIVABLE_STATES,
    RETRIED_OUTCOMES,
    state_name,
)
from coordinator.fleet.tasks.waits import WAIT_S_MAX, is_awaited
from worker_agent.tasks.dispatcher.obstacles import CAUSE_CHARS_MAX

WAITING = task_pb2.TASK_STATE_WAITING
RUNNING = task_pb2.TASK_STATE_RUNNING
SUCCEEDED = task_pb2.TASK_STATE_SUCCEEDED
FAILED = task_pb2.TASK_STATE_FAILED
CANCELLED = task_pb2.TASK_STATE_CANCELLED
EXPIRED = task_pb2.TASK_STATE_EXPIRED
FORWARDED = task_pb2.TASK_STATE_FORWARDED
TAKEN = task_pb2.TASK_STATE_TAKEN
TRANSITIONS = {
    WAITING: {RUNNING, TAKEN, SUCCEEDED, FAILED, CANCELLED, EXPIRED},  # A control message succeeds without running.
    TAKEN: {WAITING, SUCCEEDED, FAILED, CANCELLED, EXPIRED},
    RUNNING: {WAITING, SUCCEEDED, FORWARDED, FAILED, CANCELLED, EXPIRED},
    FAILED: {WAITING},  # An operator redrives a dead letter.
    EXPIRED: {WAITING},
}
ATTEMPTS_KEPT = 10
SIGNAL_IDS_KEPT = 16
"""How many ids of consumed signals a task's row keeps, to recognize a signal that is sent again."""
ERROR_CODE_CHARS_MAX = 64
CANCEL_REASON = "a caller cancelled it"
FREE_LOSSES = 3
"""How many attempts a task may lose with their instances before further losses count as failures.

There is a limit because the task itself may be crashing its machines.
"""
OUTAGE_S_MAX = 3_600.0
OUTAGE_DELAY_S_MIN = 0.1
OUTAGE_DELAY_S_MAX = 30.0
"""Bounds of the retry delay in an outage. The maximum also spreads out the retries once the outage has ended."""
PAUSE_DELAY_S_MIN = 1.0
PAUSE_DELAY_S_MAX = 600.0


def move(task: Task, state: task_pb2.TaskState.ValueType) -> None:
    """Change a task's state."""
    if state not in TRANSITIONS.get(task.state, ()):
        raise AssertionError(f"task {task.id}: invalid transition from {state_name(task.state)} to {state_name(state)}")
    task.state = state


def finish(row: TaskRow, state: task_pb2.TaskState.ValueType, now_ms: int, *, error: str = "") -> None:
    """Move a task to a final state."""
    task = row.task
    move(task, state)
    task.finished_unix_ms = now_ms
    task.error = error[:ERROR_CHARS_MAX]
    task.ClearField("wait")
    may_use_signals = state in REDRIVABLE_STATES or state == FORWARDED  # After a redrive, or in its next stage.
    if task.signals and not may_use_signals:
        drop_signals(row, [each.id for each in task.signals])


def drop_signals(row: TaskRow, ids: Collection[str]) -> None:
    """Remove those of a task's pending signals that have one of the ids."""
    dropped = [index for index, each in enumerate(row.task.signals) if each.id in ids]
    row.signal_ids.extend(row.task.signals[index].id for index in dropped)
    del row.signal_ids[:-SIGNAL_IDS_KEPT]
    for index in reversed(dropped):
        del row.task.signals[index]


def start_attempt(task: Task, *, instance_id: str, incarnation: str, due_ms: int, now_ms: int) -> None:
    """Move a waiting task to RUNNING, and add an attempt on an instance to its record."""
    move(task, RUNNING)
    task.ClearField("wait")
    number = task.attempts[-1].number + 1 if task.attempts else 1
    task.latency_origin_unix_ms = task.latency_origin_unix_ms or due_ms
    del task.attempts[: 1 - ATTEMPTS_KEPT]  # Leave room for the new one.
    task.attempts.add(number=number, instance_id=instance_id, incarnation=incarnation, started_unix_ms=now_ms)


def note_usage(task: Task, usage: AttemptUsage) -> None:
    """Set the running attempt's cumulative token counts and cost, and update the task's totals to match."""
    attempt = task.attempts[-1]
    task.tokens += usage.tokens - attempt.tokens
    task.output_tokens += usage.output_tokens - attempt.output_tokens
    task.cost_usd += usage.cost_usd - attempt.cost_usd
    task.unpriced_calls += usage.unpriced_calls - attempt.unpriced_calls
    attempt.tokens = usage.tokens
    attempt.output_tokens = usage.output_tokens
    attempt.cached_tokens = usage.cached_tokens
    attempt.cost_usd = usage.cost_usd
    attempt.unpriced_calls = usage.unpriced_calls


def note_progress(task: Task) -> None:
    """Reset a task's counts of failures, lost attempts and pauses, and its outage, because it has made progress."""
    task.failures = 0
    task.losses = 0
    task.pauses = 0
    task.outage_unix_ms = 0
    if task.pending_differences:
        _end_acceptance(task)


def accept_difference(task: Task, difference_id: str, *, app_version: str) -> None:
    """Let a task's next replay on `app_version` reuse its recorded model replies although a request has changed.

    `difference_id` identifies the mismatch between the journal and the new code.
    """
    if task.pending_app_version != app_version:
        _end_acceptance(task)
    task.pending_app_version = app_version
    for ids in task.pending_differences, task.accepted_differences:
        if difference_id not in ids:
            ids.append(difference_id)


def _end_acceptance(task: Task) -> None:
    """Clear the replay differences that `accept_difference` has allowed, so that later code changes are checked.

    A replay that has used the permission has already recorded the changed requests.
    """
    task.ClearField("pending_differences")
    task.ClearField("pending_app_version")


def end_attempt(
    row: TaskRow,
    result: AttemptResult,
    now_ms: int,
    *,
    settings: TaskSettings,
    rng: random.Random,
    backs_off: bool,
    was_idle: bool,
) -> None:
    """Record the end of the running attempt, and finish or requeue the task.

    Args:
        backs_off: A retry after a failure is delayed.
        was_idle: The handler was only waiting, so a crash of its process was probably caused by another task.
    """
    task = row.task
    attempt = task.attempts[-1]
    attempt.finished_unix_ms = now_ms
    attempt.outcome = result.outcome
    row.ClearField("interruption")
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
        _succeed(row, result, now_ms)
        return

    attempt.error = result.error[:ERROR_CHARS_MAX]
    attempt.provider_fault = result.provider_fault[:CAUSE_CHARS_MAX]
    attempt.is_over_quota = result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER
    task.awaited_resident = result.resident[:ERROR_CODE_CHARS_MAX]
    _update_isolation(row, result)
    is_failure = _count_failure(task, result, was_idle=was_idle)
    _count_obstacles(task, result, now_ms)

    if task.cancel_requested:
        finish(row, CANCELLED, now_ms, error=CANCEL_REASON)
    elif task.has_deadline and now_ms >= task.expires_unix_ms:
        finish(row, EXPIRED, now_ms, error="the deadline passed while it was running")
    elif task.has_deadline and result.is_child_late:
        finish(row, EXPIRED, now_ms, error=f"a child could not finish before the deadline: {attempt.error}")
    elif _is_final(result) or task.failures >= task.attempts_max:
        finish(row, FAILED, now_ms, error=_explain_failure(task))
        task.error_code = result.error_code[:ERROR_CODE_CHARS_MAX]
    elif task.outage_unix_ms:
        _wait_out_outage(row, now_ms, asked_s=max(0, result.retry_after_s), settings=settings, rng=rng)
    elif task.pauses:
        delay_s = backoff_s(task.pauses, PAUSE_DELAY_S_MIN, PAUSE_DELAY_S_MAX) * rng.uniform(0.8, 1)
        is_accepted = task.difference.id in task.pending_differences and attempt.app_version == task.pending_app_version
        if is_accepted:  # An operator has accepted it while this attempt ran.
            delay_s = PAUSE_DELAY_S_MIN
        _suspend(task, task_pb2.WakeCondition(until_unix_ms=now_ms + round(1000 * delay_s)), now_ms)
    elif result.retry_after_s > WAIT_S_MAX:
        finish(row, FAILED, now_ms, error=f"it asked for a delay of {result.retry_after_s:g} s; use at most 366 days")
    elif result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED:
        task.losses = 0  # It has replayed its whole journal without killing a machine.
        _end_acceptance(task)
        _suspend(task, result.wait, now_ms)
    else:
        delay_s = max(0, result.retry_after_s)
        if not delay_s and is_failure and backs_off:
            delay_s = backoff_s(task.failures, settings.backoff_s * rng.uniform(1, 1.25), settings.backoff_s_max)
        _retry(task, now_ms, delay_s)


def _succeed(row: TaskRow, result: AttemptResult, now_ms: int) -> None:
    task = row.task
    task.result = result.result
    task.unset_fields = result.unset_fields
    task.finish_reason = result.finish_reason[:ERROR_CODE_CHARS_MAX]
    task.pauses = 0
    task.outage_unix_ms = 0
    task.awaited_resident = ""
    has_next_stage = task.pipeline.stage + 1 < len(task.pipeline.definition.stages)
    finish(row, FORWARDED if has_next_stage else SUCCEEDED, now_ms)


def _explain_failure(task: Task) -> str:
    """Return the error of a task whose last attempt has ended."""
    attempt = task.attempts[-1]
    if attempt.outcome != task_pb2.ATTEMPT_OUTCOME_LOST:
        return attempt.error
    return (
        f"{attempt.error}; {task.losses} attempts were lost, so the task may be taking its workers down,"
        " most likely by using up their memory"
    )


def _is_final(result: AttemptResult) -> bool:
    """Return whether another attempt would end in the same way."""
    return result.is_final or result.outcome == task_pb2.ATTEMPT_OUTCOME_REJECTED


def _update_isolation(row: TaskRow, result: AttemptResult) -> None:
    """Record with which other tasks the next attempts may share a process. See executor/processes/isolation.py."""
    if result.crash_group.size > 1:
        row.crash_group.CopyFrom(result.crash_group)
    elif result.isolate or result.outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED:
        row.task.isolate = True
    elif result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED:  # It has got past the place where it crashed.
        row.ClearField("crash_group")


def _count_failure(task: Task, result: AttemptResult, *, was_idle: bool) -> bool:
    """Count an attempt as lost, failed, both or neither. Return whether it has used one of `attempts_max`."""
    if result.HasField("crash_group"):  # This cannot go on for ever, because each group is smaller than the last.
        return False
    is_idle_crash = was_idle and result.outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_LOST or is_idle_crash:
        task.losses += 1
        is_failure = task.losses > FREE_LOSSES
    else:
        is_failure = _is_final(result) or result.outcome in RETRIED_OUTCOMES
    if is_failure:
        task.failures += 1
    return is_failure


def _count_obstacles(task: Task, result: AttemptResult, now_ms: int) -> None:
    """Track a task's pauses, outage and interruptions. Any other outcome ends a pause or an outage."""
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_PAUSED:
        task.pauses += 1
        task.difference.CopyFrom(differences.to_message(task.name, result.difference))
    else:
        task.pauses = 0
        task.ClearField("difference")
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_OUTAGE:
        task.outage_unix_ms = task.outage_unix_ms or now_ms
    else:
        task.outage_unix_ms = 0
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_INTERRUPTED:
        task.interruptions += 1
        if not result.steps_aside:
            task.restarts += 1


def _retry(task: Task, now_ms: int, delay_s: float) -> None:
    move(task, WAITING)
    task.due_unix_ms = now_ms + math.ceil(round(delay_s * 1000, 3))  # Without `round`, a float's error could add 1 ms.
    if not task.has_deadline:  # The time to live counts only the time during which the task is due but not running.
        task.expires_unix_ms += max(0, task.due_unix_ms - task.attempts[-1].started_unix_ms)


def _wait_out_outage(row: TaskRow, now_ms: int, *, asked_s: float, settings: TaskSettings, rng: random.Random) -> None:
    """Schedule a retry during a provider outage, or fail the task if the outage would exceed `OUTAGE_S_MAX`.

    The delay grows with the length of the outage so far. It is at least `asked_s`, the provider's requested delay.
    """
    task = row.task
    lasted_s = (now_ms - task.outage_unix_ms) / 1000
    waits_until_deadline = task.has_deadline and row.traits.outlasts_outages
    if lasted_s + asked_s > OUTAGE_S_MAX and not waits_until_deadline:
        asked = f", and was asked to wait {asked_s:.0f} s more" if asked_s else ""
        error = f"it gave up after an outage of {lasted_s:.0f} s{asked}: {task.attempts[-1].error}"
        finish(row, FAILED, now_ms, error=error)
        return
    # Half of the delay is random, so that the tasks of one outage do not all come back together.
    spread_s = min(max(lasted_s, asked_s / 2, settings.backoff_s, OUTAGE_DELAY_S_MIN), OUTAGE_DELAY_S_MAX) / 2
    delay_s = max(asked_s, spread_s) + rng.uniform(0, spread_s)
    move(task, WAITING)
    task.due_unix_ms = now_ms + math.ceil(1000 * delay_s)
    if not task.has_deadline:
        task.expires_unix_ms = NEVER_MS


def _suspend(task: Task, wait: task_pb2.WakeCondition, now_ms: int) -> None:
    move(task, WAITING)
    task.due_unix_ms = now_ms
    if not task.has_deadline:
        task.expires_unix_ms = NEVER_MS
    has_signal = any(is_awaited(wait, each) for each in task.signals)  # It came while the handler was suspending.
    if (wait.until_unix_ms or wait.children) and not has_signal:
        task.wait.CopyFrom(wait)
        task.due_unix_ms = max(now_ms, wait.until_unix_ms or NEVER_MS)


def wake(task: Task, now_ms: int) -> None:
    """End a suspended task's wait. Waking one too early only costs a replay."""
    task.ClearField("wait")
    task.due_unix_ms = min(task.due_unix_ms, now_ms)
    # The wait was intended, so it does not count as latency.
    task.latency_origin_unix_ms += max(0, task.due_unix_ms - task.attempts[-1].finished_unix_ms)


def redrive(task: Task, now_ms: int) -> None:
    """Requeue a dead letter or an expired task with a new attempt budget and time to live."""
    move(task, WAITING)
    note_progress(task)
    task.started_unix_ms = 0
    task.finished_unix_ms = 0
    task.latency_origin_unix_ms = 0
    task.has_deadline = False
    task.has_output = False
    task.cancel_requested = False
    task.error = ""
    task.error_code = ""
    task.taker_id = ""
    task.run_unix_ms = max(now_ms, task.run_unix_ms + 1)  # It must grow: that is what redrives the failed children.
    task.due_unix_ms = now_ms
    task.expires_unix_ms = now_ms + ttl_ms(task)


def ttl_ms(task: Task) -> int:
    """Return how long a task without a deadline may be due without starting."""
    return round(1000 * CLASSES[task.priority].ttl_s)


def next_stage(task: Task, now_ms: int) -> task_pb2.TaskSubmission:
    """Return the submission, without its id, that continues a forwarded pipeline item."""
    position = task_pb2.PipelinePosition()
    position.CopyFrom(task.pipeline)
    position.stage += 1
    position.instance_pool = ""
    stage = position.definition.stages[position.stage]
    position.unset_fields = task.unset_fields and _as_argument(stage.parameter, task.unset_fields)
    return task_pb2.TaskSubmission(
        name=stage.task,
        arguments=_as_argument(stage.parameter, task.result or "null"),
        user=task.user,
        priority=task.priority,
        priority_max=task.priority_max,
        fails_over_budget=task.fails_over_budget,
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


def _as_argument(parameter: str, text: str) -> str:
    """Put JSON or a reference under a parameter's name. A stage without one takes the text as all its arguments."""
    return f"{{{json.dumps(parameter)}:{text}}}" if parameter else text


def time_left_s(task: Task, now_ms: int) -> float:
    """Return the seconds until a task's deadline, but at least 0.001, because 0 would mean no deadline."""
    return max(1, task.expires_unix_ms - now_ms) / 1000


def child_key(parent: Task, key: str) -> str:
    """Return the idempotency key of a child task.

    It includes the parent's submission time, so a later task that reuses the parent's id gets new children.
    """
    return f"{parent.id}.{parent.submitted_unix_ms}/{key}"
