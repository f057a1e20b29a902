"""The lifecycle of one task record. Pure. Every state change but `erased` is checked against `TRANSITIONS`."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Collection

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.runtime.backoff import backoff_s
from coordinator.features.tasks.model import CLASSES, ERROR_CHARS_MAX, REPLAYABLE_STATES, state_name
from coordinator.features.tasks.settings import TaskSettings
from coordinator.features.tasks.waits import WAIT_S_MAX
from worker_agent.tasks.dispatcher.decisions import failures

WAITING = task_pb2.TASK_STATE_WAITING
RUNNING = task_pb2.TASK_STATE_RUNNING
SUCCEEDED = task_pb2.TASK_STATE_SUCCEEDED
FAILED = task_pb2.TASK_STATE_FAILED
CANCELLED = task_pb2.TASK_STATE_CANCELLED
EXPIRED = task_pb2.TASK_STATE_EXPIRED
FORWARDING = task_pb2.TASK_STATE_FORWARDING
FORWARDED = task_pb2.TASK_STATE_FORWARDED
SEALING = task_pb2.TASK_STATE_SEALING
TAKEN = task_pb2.TASK_STATE_TAKEN

TRANSITIONS = {
    WAITING: {RUNNING, TAKEN, SEALING, CANCELLED, EXPIRED},
    TAKEN: {WAITING, SUCCEEDED, FAILED, CANCELLED, EXPIRED},
    RUNNING: {WAITING, SUCCEEDED, FORWARDING, SEALING, CANCELLED},
    SEALING: {WAITING, SUCCEEDED, FORWARDING, TAKEN, FAILED, CANCELLED, EXPIRED},
    FORWARDING: {FORWARDED, FAILED, CANCELLED, EXPIRED},
    FAILED: {WAITING},  # An operator replays a dead letter.
    EXPIRED: {WAITING},
}
ATTEMPTS_KEPT = 10
SIGNAL_IDS_KEPT = 16
NEVER_MS = 10**14
CANCEL_REASON = "a caller cancelled it"


def _move(task: Task, state: task_pb2.TaskState.ValueType) -> None:
    if state not in TRANSITIONS.get(task.state, ()):
        raise AssertionError(f"task {task.id}: invalid transition from {state_name(task.state)} to {state_name(state)}")
    task.state = state


def finish(task: Task, state: task_pb2.TaskState.ValueType, now_ms: int, error: str = "") -> None:
    """Move a task to a final state."""
    _move(task, state)
    task.finished_unix_ms, task.error = now_ms, error[:ERROR_CHARS_MAX]
    if state != SUCCEEDED:
        task.result = ""
    task.ClearField("wait")
    if state not in REPLAYABLE_STATES:
        drop_signals(task, [each.id for each in task.signals])
    if state == FORWARDED:
        task.arguments = ""


def erased(task: Task, now_ms: int) -> Task:
    """Return the record that ends an erased task in any state. It needs no seal, because its writes are refused."""
    kept = {name: getattr(task, name) for name in ("id", "name", "user", "pool", "priority", "generation")}
    return Task(**kept, state=CANCELLED, error="its user was erased", finished_unix_ms=now_ms)


def drop_signals(task: Task, ids: Collection[str]) -> bool:
    """Remove those of a task's pending signals that have one of the ids. Return whether there were any."""
    dropped = [index for index, each in enumerate(task.signals) if each.id in ids] if ids else []
    for index in reversed(dropped):
        task.signal_ids.append(task.signals.pop(index).id)
        del task.signal_ids[:-SIGNAL_IDS_KEPT]
    return bool(dropped)


def start_attempt(task: Task, instance_id: str, incarnation: str, now_ms: int) -> dispatch_pb2.TaskAssignment:
    """Claim a waiting task for an instance and return the assignment."""
    _move(task, RUNNING)
    task.ClearField("wait")
    task.has_left_line, number = False, 1
    is_resumed = bool(task.attempts) and task.attempts[-1].outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED
    if task.attempts:
        number += task.attempts[-1].number
        del task.attempts[: 1 - ATTEMPTS_KEPT]
    task.attempts.add(number=number, instance_id=instance_id, incarnation=incarnation, started_unix_ms=now_ms)
    return dispatch_pb2.TaskAssignment(
        task_id=task.id,
        attempt=number,
        isolate=task.isolate,
        name=task.name,
        user=task.user,
        arguments=task.arguments,
        priority=task.priority,
        priority_max=task.priority_max,
        timeout_s=min(task.timeout_s, _time_left_s(task, now_ms)) if task.has_deadline else task.timeout_s,
        trace_context=task.trace_context or None,
        submitted_unix_ms=task.submitted_unix_ms,
        run_unix_ms=task.run_unix_ms,
        is_keyed=task.is_keyed,
        restarts=task.restarts,
        schedule=task.schedule,
        caller_id=task.caller_id,
        parent_id=task.parent_id,
        attempts_max=task.attempts_max,
        pipeline=task.pipeline if task.HasField("pipeline") else None,
        deadline_unix_ms=task.expires_unix_ms if task.has_deadline else 0,
        signals=task.signals,
        is_resumed=is_resumed,
        claimed_unix_ms=now_ms,
        generation=task.generation,
    )


def take(task: Task, taker_id: str) -> None:
    """Make a task part of another's turn. From now on that task's commit may create this one's journal."""
    _move(task, TAKEN)
    task.taker_id, task.is_keyed, task.error = taker_id, True, ""


def give_back(task: Task) -> None:
    """Let a taken task wait again."""
    _move(task, WAITING)
    task.taker_id = ""


def begin_sealing(task: Task, state: task_pb2.TaskState.ValueType, error: str) -> None:
    """Decide to end a task without success. The decision stands only if its journal has no other outcome."""
    _move(task, SEALING)
    task.closing_state, task.error = state, error[:ERROR_CHARS_MAX]


def end_sealing(task: Task, head: JournalHead, now_ms: int) -> None:
    """Give a task the outcome in its sealed journal, or queue it again if the journal was left open."""
    task.ClearField("closing_state")
    task.outputs, task.run_unix_ms = head.outputs, max(task.run_unix_ms, head.run_unix_ms)
    if head.state == SUCCEEDED:
        task.submitted_unix_ms, task.error, task.taker_id = head.submitted_unix_ms, "", head.taker_id
        drop_signals(task, head.consumed_signals)
        _succeed(task, head.result, now_ms)
    elif head.state == TAKEN:
        take(task, head.taker_id)
    elif not head.state:
        task.failures, task.error = failures.recount(task, head), ""
        _requeue(task, now_ms)
        if task.cancel_requested:
            begin_sealing(task, CANCELLED, CANCEL_REASON)
    else:
        finish(task, head.state, now_ms, head.error)


def _succeed(task: Task, result: str, now_ms: int) -> None:
    task.result = result
    if not task.HasField("pipeline") or task.pipeline.stage + 1 == len(task.pipeline.definition.stages):
        finish(task, SUCCEEDED, now_ms)  # Even after a cancellation: its state changes are committed.
    elif task.cancel_requested:
        finish(task, CANCELLED, now_ms, CANCEL_REASON)
    else:
        _move(task, FORWARDING)


def end_attempt(
    task: Task,
    result: dispatch_pb2.AttemptResult,
    now_ms: int,
    settings: TaskSettings,
    rng: random.Random,
    *,
    backs_off: bool = True,
) -> None:
    """Record the end of the running attempt, and finish, forward or requeue the task."""
    attempt = task.attempts[-1]
    attempt.finished_unix_ms, attempt.outcome, attempt.tokens = now_ms, result.outcome, result.tokens
    attempt.output_tokens = result.output_tokens
    task.tokens += result.tokens
    task.output_tokens += result.output_tokens
    attempt.cost_usd, attempt.unpriced_calls = result.cost_usd, result.unpriced_calls
    attempt.error, task.outputs = result.error[:ERROR_CHARS_MAX], max(task.outputs, result.outputs)
    if result.throttle:
        attempt.is_rate_limited = result.throttle == dispatch_pb2.THROTTLE_SCOPE_POOL
        attempt.is_over_quota = result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER
    task.ClearField("interruption")
    task.isolate |= result.isolate or result.outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
        # The next stage's id derives from this time, so a stage that is submitted again finds the same successor.
        task.submitted_unix_ms = result.submitted_unix_ms or task.submitted_unix_ms
        task.unused_steps.extend(result.unused_steps)
        drop_signals(task, result.consumed_signals)
        _succeed(task, result.result, now_ms)
        return
    is_failure = failures.count_last_attempt(task)
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_INTERRUPTED:
        task.interruptions += 1
        task.restarts += not result.steps_aside
    if task.cancel_requested:
        begin_sealing(task, CANCELLED, CANCEL_REASON)
    elif task.has_deadline and now_ms >= task.expires_unix_ms:
        begin_sealing(task, EXPIRED, "the deadline passed while it was running")
    elif task.has_deadline and result.is_child_late:
        begin_sealing(task, EXPIRED, f"a child could not finish before the deadline: {attempt.error}")
    elif result.outcome == task_pb2.ATTEMPT_OUTCOME_REJECTED or task.failures >= task.attempts_max:
        begin_sealing(task, FAILED, attempt.error)
    elif result.retry_after_s > WAIT_S_MAX:
        begin_sealing(task, FAILED, f"it asked for a delay of {result.retry_after_s:g} s; use at most 366 days")
    elif result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED:
        _suspend(task, result.wait, now_ms)
    else:
        delay_s = backoff_s(task.failures, settings.backoff_s * rng.uniform(1, 1.25), settings.backoff_s_max)
        if result.retry_after_s > 0:
            delay_s = result.retry_after_s
        elif not is_failure or not backs_off:
            delay_s = 0
        _requeue(task, now_ms + math.ceil(round(delay_s * 1000, 3)))


def _requeue(task: Task, due_ms: int) -> None:
    _move(task, WAITING)
    task.due_unix_ms = due_ms
    if not task.has_deadline:  # The time to live limits only the time for which it is due but does not run.
        task.expires_unix_ms += max(0, due_ms - task.attempts[-1].started_unix_ms)


def _suspend(task: Task, wait: task_pb2.WakeCondition, now_ms: int) -> None:
    _move(task, WAITING)
    task.has_waited, task.has_left_line, task.due_unix_ms = True, wait.is_committed, now_ms
    if not task.has_deadline:
        task.expires_unix_ms = NEVER_MS
    # A signal may have arrived while the handler was leaving.
    if (wait.until_unix_ms or wait.children) and not any(each.name in wait.signals for each in task.signals):
        task.wait.CopyFrom(wait)
        task.due_unix_ms = max(now_ms, wait.until_unix_ms or NEVER_MS)


def replay(task: Task, now_ms: int) -> None:
    """Requeue a dead letter or an expired task with a new attempt budget and time to live."""
    _move(task, WAITING)
    task.failures = task.finished_unix_ms = task.started_unix_ms = task.latency_origin_unix_ms = 0
    task.has_deadline = task.cancel_requested = task.has_waited = task.has_output = False
    task.error = task.taker_id = ""
    task.run_unix_ms = max(now_ms, task.run_unix_ms + 1)
    task.due_unix_ms, task.expires_unix_ms = now_ms, now_ms + round(CLASSES[task.priority].ttl_s * 1000)


def next_stage(task: Task, now_ms: int) -> task_pb2.TaskSubmission:
    """Return the idempotent submission that continues a forwarding pipeline item."""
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
        deadline_s=_time_left_s(task, now_ms) if task.has_deadline else 0,
        idempotency_key=f"{task.id}/{task.submitted_unix_ms}",
        trace_context=task.trace_context,
        parent_id=task.id,
        caller_id=task.caller_id,
        attempts_max=position.attempts_max,
        timeout_s=position.timeout_s,
        pipeline=position,
        instance_pool=task.pipeline.instance_pool,
        schedule=task.schedule,
        generation=task.generation,
    )


def _time_left_s(task: Task, now_ms: int) -> float:
    return max(1, task.expires_unix_ms - now_ms) / 1000
