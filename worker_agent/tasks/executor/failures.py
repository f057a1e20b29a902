"""Mention failed attempts in the worker's log, which is where an operator looks first.

Invariant: the log never gets an exception's message. That may quote a secret or a user, and no erasure reaches the log.
"""

from __future__ import annotations

import logging

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, TaskAssignment
from coordinator.features.tasks.history import FAILED_OUTCOMES

QUIET_S = 60.0
"""A task name is logged with the same cause only once in this time."""

_log = logging.getLogger(__name__)


class FailureLog:
    """The failures of one instance."""

    def __init__(self) -> None:
        self._quiet_until_s: dict[tuple[str, str], float] = {}

    def add(self, assignment: TaskAssignment, result: AttemptResult, now_s: float) -> None:
        """Log a result if it is a fault. An error for the user, or a request to retry later, is none."""
        if result.outcome not in FAILED_OUTCOMES or result.error_code or result.retry_after_s:
            return
        if result.crash_group.size > 1:  # Probably another task has caused it.
            return
        cause = _describe(result)
        key = (assignment.name, cause)
        if now_s < self._quiet_until_s.get(key, now_s):
            return
        self._quiet_until_s[key] = now_s + QUIET_S
        _log.warning(
            "task %s %s in attempt %d; see `clusterctl tasks logs %s`",
            assignment.name,
            cause,
            assignment.attempt,
            assignment.task_id,
        )


def _describe(result: AttemptResult) -> str:
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT:
        return "timed out"
    if result.outcome == task_pb2.ATTEMPT_OUTCOME_CRASHED:
        return "lost its process"
    error_type, _, _message = result.error.partition(":")
    return f"raised {error_type}" if error_type.isidentifier() else "failed"
