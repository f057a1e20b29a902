"""Decide what callers see of a task. Pure.

An owner stores a `Task`, and callers get a `TaskInfo`. Each function here names the fields that it copies, so a new
stored field is private until it is added to `publish`. A new public field is hidden from lists and from users' tokens
until it is added to `for_list` and `for_user`.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task, TaskInfo
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.redaction import status_of

WAITS_LISTED = 5
"""The most awaited signals, and the most awaited children, per task in a listing, which must fit into one message."""


def publish(task: Task) -> TaskInfo:
    """Return everything that an operator or a service may see of a stored task."""
    info = TaskInfo(
        id=task.id,
        name=task.name,
        user=task.user,
        pool=task.pool,
        priority=task.priority,
        state=task.state,
        arguments=task.arguments,
        result=task.result,
        unset_fields=task.unset_fields,
        finish_reason=task.finish_reason,
        error=task.error,
        error_code=task.error_code,
        failures=task.failures,
        attempts_max=task.attempts_max,
        cancel_requested=task.cancel_requested,
        waiting_reason=task.waiting_reason,
        waiting_summary=task.waiting_summary,
        waiting_cause=task.waiting_cause,
        questions=task.questions,
        signals=task.signals,
        last_signal_id=task.last_signal_id,
        is_paused=task.pauses > 0,
        accepted_differences=task.accepted_differences,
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
        schedule=task.schedule,
        thread=task.thread,
        thread_position=task.thread_position,
        cluster_version=task.cluster_version,
        is_trimmed=task.is_trimmed,
    )
    if task.trace_context:
        info.trace_context.update(task.trace_context)
    for attempt in task.attempts:
        info.attempts.add(
            number=attempt.number,
            instance_id=attempt.instance_id,
            app_version=attempt.app_version,
            started_unix_ms=attempt.started_unix_ms,
            finished_unix_ms=attempt.finished_unix_ms,
            outcome=attempt.outcome,
            error=attempt.error,
            is_over_quota=attempt.is_over_quota,
            tokens=attempt.tokens,
            output_tokens=attempt.output_tokens,
            cached_tokens=attempt.cached_tokens,
            cost_usd=attempt.cost_usd,
            unpriced_calls=attempt.unpriced_calls,
        )
    if task.pauses:
        info.difference.CopyFrom(task.difference)
    if task.HasField("wait"):
        info.wait.until_unix_ms = task.wait.until_unix_ms
        info.wait.signals.extend(task.wait.signals)
        info.wait.children.extend(task.wait.children)
    if task.HasField("pipeline"):
        info.pipeline.definition.CopyFrom(task.pipeline.definition)
        info.pipeline.stage = task.pipeline.stage
        info.pipeline.unset_fields = task.pipeline.unset_fields
    return info


def for_list(task: TaskInfo) -> TaskInfo:
    """Return what a list shows of a task. The reader role may list tasks, so it has no payloads or errors."""
    summary = status_of(task)
    summary.finish_reason = task.finish_reason
    summary.error_code = task.error_code
    summary.waiting_reason = task.waiting_reason
    summary.waiting_summary = task.waiting_summary
    summary.waiting_cause = task.waiting_cause
    summary.schedule = task.schedule
    summary.thread = task.thread
    summary.thread_position = task.thread_position
    for attempt in task.attempts:
        summary.attempts.add(
            number=attempt.number,
            instance_id=attempt.instance_id,
            app_version=attempt.app_version,
            started_unix_ms=attempt.started_unix_ms,
            finished_unix_ms=attempt.finished_unix_ms,
            outcome=attempt.outcome,
            is_over_quota=attempt.is_over_quota,
            tokens=attempt.tokens,
            output_tokens=attempt.output_tokens,
            cached_tokens=attempt.cached_tokens,
            cost_usd=attempt.cost_usd,
            unpriced_calls=attempt.unpriced_calls,
        )
    if task.is_paused:
        summary.difference.CopyFrom(task.difference)
    if task.HasField("wait"):
        summary.wait.until_unix_ms = task.wait.until_unix_ms
        summary.wait.signals.extend(task.wait.signals[:WAITS_LISTED])
        summary.wait.children.extend(task.wait.children[:WAITS_LISTED])
    if task.HasField("pipeline"):
        summary.pipeline.CopyFrom(task.pipeline)
        summary.pipeline.ClearField("unset_fields")
    return summary


def for_user(task: TaskInfo) -> TaskInfo:
    """Return what a user's token may see of its task, which is what the gateway needs to answer that user.

    It has no exception text, no signals of other senders, and nothing about other users' tasks.
    """
    shown = TaskInfo(
        id=task.id,
        name=task.name,
        user=task.user,
        pool=task.pool,
        priority=task.priority,
        state=task.state,
        arguments=task.arguments,
        result=task.result,
        unset_fields=task.unset_fields,
        finish_reason=task.finish_reason,
        error_code=task.error_code,
        waiting_reason=task.waiting_summary,
        waiting_summary=task.waiting_summary,
        questions=task.questions,
        open_questions=[each for each in task.open_questions if not each.is_for_staff],
        sequence=task.sequence,
        submitted_unix_ms=task.submitted_unix_ms,
        started_unix_ms=task.started_unix_ms,
        finished_unix_ms=task.finished_unix_ms,
        outputs=task.outputs,
        tokens=task.tokens,
        output_tokens=task.output_tokens,
        parent_id=task.parent_id,
        next_task_id=task.next_task_id,
        taker_id=task.taker_id,
        thread=task.thread,
    )
    if task.error:
        shown.error_code, shown.error = model.user_error(task)
    if task.trace_context:
        shown.trace_context.update(task.trace_context)
    for attempt in task.attempts:
        shown.attempts.add(
            number=attempt.number,
            instance_id=attempt.instance_id,
            app_version=attempt.app_version,
            started_unix_ms=attempt.started_unix_ms,
            outcome=attempt.outcome,
        )
    if task.HasField("wait"):
        shown.wait.until_unix_ms = task.wait.until_unix_ms
        shown.wait.signals.extend(task.wait.signals)
    if task.HasField("pipeline"):
        shown.pipeline.stage = task.pipeline.stage
    return shown
