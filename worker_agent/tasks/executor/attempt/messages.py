"""Translate between the owner's messages about an attempt and the handler process's. No I/O."""

from __future__ import annotations

import base64
import time

from msgspec.structs import asdict

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, AttemptWrite, TaskAssignment
from coordinator.common.model.errors import InvalidRequest, QuotaExceeded, Refused
from coordinator.common.model.unset_lists import split_unset
from coordinator.fleet.tasks import differences, model
from worker_agent.common.protocol.commands import HandlerResult
from worker_agent.common.protocol.requests import Invocation
from worker_agent.errors import user_facing
from worker_agent.tasks.quotas.attempt import AttemptQuotas, BudgetSpent
from worker_agent.tasks.quotas.instance import InstanceFull

HISTORY_AGE_S_MAX = 0.1
"""For how long after its arrival the history in an assignment may be used, in place of a new read."""
PATIENCE_S = 3.0
"""How long a replay waits for the handler to repeat a recorded call before the task is paused."""
_LATE_CHILD_ERRORS = ("WouldMissDeadline:", "TaskExpired:")
"""The prefixes of handler errors that may be caused by a child task missing its deadline."""


def invocation_of(assignment: TaskAssignment, app_version: str, *, age_s: float) -> Invocation:
    """Return what a handler process needs of an assignment that arrived `age_s` ago."""
    history = ""
    if assignment.HasField("history") and age_s < HISTORY_AGE_S_MAX:
        history = base64.b64encode(assignment.history.SerializeToString()).decode()
    has_journal = assignment.steps + assignment.outputs > 0
    return Invocation(
        task_id=assignment.task_id,
        attempt=assignment.attempt,
        name=assignment.name,
        user=assignment.user,
        arguments=assignment.arguments,
        idempotency_key=f"{assignment.task_id}.{assignment.submitted_unix_ms}",
        trace_context=dict(assignment.trace_context) if assignment.trace_context else {},
        may_resume=has_journal and not assignment.resident_memory_mb,  # A resident starts from its checkpoint.
        restarts=assignment.restarts,
        user_key=assignment.user_key.hex(),
        is_shared=not assignment.isolate,
        task_class=model.CLASSES[assignment.priority].name,
        patience_s=PATIENCE_S,
        was_paused=assignment.pauses > 0,
        thread=assignment.thread,
        thread_position=assignment.thread_position,
        accepted_differences=tuple(assignment.accepted_differences),
        app_version=app_version,
        cluster_version=assignment.cluster_version,
        current_cluster_version=assignment.current_cluster_version,
        unset_fields=assignment.unset_fields,
        history=history,
        history_until_s=time.monotonic() + HISTORY_AGE_S_MAX - age_s,
    )


def result_of_handler(handled: HandlerResult, *, has_late_child: bool) -> AttemptResult:
    """Return the result of an attempt whose handler has returned or raised."""
    fields = asdict(handled)
    del fields["started_s"]  # It belongs in the report.
    if handled.difference:
        fields["difference"] = differences.to_message("", handled.difference)
    fields["result"], fields["unset_fields"] = split_unset(handled.result)
    result = AttemptResult(**fields)
    result.is_child_late = has_late_child and result.error.startswith(_LATE_CHILD_ERRORS)
    return result


def result_of_error(error: Exception) -> AttemptResult:
    """Return the result of an attempt that the executor could not start or continue."""
    if isinstance(error, InvalidRequest | Refused):
        code, _ = user_facing(error) or ("", "")
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=str(error), error_code=code)
    if isinstance(error, QuotaExceeded):
        return _throttled(error)
    return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_FAILED, error=f"{type(error).__name__}: {error}")


def _throttled(error: QuotaExceeded) -> AttemptResult:
    """Return the result of an attempt that must wait for a quota."""
    result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=f"Throttled: {error}")
    if isinstance(error, InstanceFull):  # Another instance may take the task at once.
        result.throttle = dispatch_pb2.THROTTLE_SCOPE_INSTANCE
    else:
        result.throttle = dispatch_pb2.THROTTLE_SCOPE_USER
        result.retry_after_s = error.retry_after_s
    if isinstance(error, BudgetSpent):
        result.budget_renews_unix_ms = error.renews_unix_ms
    return result


def with_model_usage(write: AttemptWrite, quotas: AttemptQuotas) -> AttemptWrite:
    """Add what the attempt's model calls have used so far to a write, and return it."""
    if quotas.tokens_charged or quotas.unpriced_calls or quotas.cost_usd:
        write.usage.tokens = quotas.tokens_charged
        write.usage.output_tokens = quotas.output_tokens
        write.usage.cached_tokens = quotas.cached_tokens
        write.usage.cost_usd = quotas.cost_usd
        write.usage.unpriced_calls = quotas.unpriced_calls
    return write
