"""Build the message that starts an attempt. It has all that most attempts need, so they ask for nothing. No I/O."""

from __future__ import annotations

from coordinator.api.v1.dispatch_pb2 import OwnerMessage, TaskAssignment
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.rows import OUTPUTS, STEPS

INLINE_JOURNAL_BYTES = 64 << 10
"""The largest journal that is included in an assignment. The instance requests a larger one page by page."""


def build_assignment(attempt: OwnerAttempt, context: OwnerContext, now_ms: int) -> OwnerMessage:
    """Return the message that tells an instance to run a new attempt."""
    task = attempt.task
    row = attempt.row
    generation = attempt.tenant.generation.number
    message = OwnerMessage(attempt_id=attempt.id)
    sent = message.assignment  # Filled in place, because a copy would duplicate the arguments and the journal.
    sent.task_id = task.id
    sent.attempt = attempt.number
    sent.name = task.name
    sent.user = task.user
    sent.pool = task.pool
    sent.priority = attempt.entry.priority
    sent.arguments = journal.read_arguments(attempt.tenant, row)
    sent.timeout_s = task.timeout_s
    sent.cluster_version = task.cluster_version
    sent.current_cluster_version = context.cluster_version()
    sent.unset_fields = task.pipeline.unset_fields
    sent.is_listener = task.is_listener
    sent.submitted_unix_ms = task.submitted_unix_ms
    sent.claimed_unix_ms = now_ms
    sent.log_bytes = row.log_bytes
    sent.generation = generation
    sent.grant = context.grants.issue(task, generation, attempt.instance.id)
    sent.user_key = context.grants.user_key(task.user, generation)
    sent.may_be_full = task.name in context.refusals.of(attempt.heard_at_s, task.user)
    if task.has_deadline:
        sent.deadline_unix_ms = task.expires_unix_ms
        sent.timeout_s = min(task.timeout_s, lifecycle.time_left_s(task, now_ms))
    if task.trace_context:
        sent.trace_context.update(task.trace_context)
    if task.thread:
        sent.thread = task.thread
        sent.thread_position = task.thread_position
    if attempt.number > 1 or task.signals or row.HasField("interruption"):
        _add_history(sent, attempt)
    return message


def _add_history(sent: TaskAssignment, attempt: OwnerAttempt) -> None:
    """Add what has happened to the task before this attempt."""
    task = attempt.task
    row = attempt.row
    sent.isolate = task.isolate
    if row.HasField("crash_group"):
        sent.crash_group.CopyFrom(row.crash_group)
    sent.restarts = task.restarts
    sent.pauses = task.pauses
    if task.pending_app_version == task.attempts[-1].app_version:
        sent.accepted_differences.extend(task.pending_differences)
    sent.steps = row.steps
    sent.outputs = task.outputs
    sent.notice.CopyFrom(attempt.full_notice())
    if row.log_bytes <= INLINE_JOURNAL_BYTES:
        entries = journal.read_log(attempt.tenant, row, STEPS, after=0)
        entries += journal.read_log(attempt.tenant, row, OUTPUTS, after=0)
        if len(entries) == row.steps + task.outputs:  # Many small entries can still exceed one page.
            sent.journal.extend(entries)
