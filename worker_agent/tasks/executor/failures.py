"""Mention failed attempts in the worker's log, which is where an operator looks first.

Invariant: the log never gets an exception's message. That may quote a secret or a user, and no erasure reaches the log.
"""

from __future__ import annotations

import logging

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, TaskAssignment
from coordinator.fleet.tasks.history import FAILED_OUTCOMES

QUIET_S = 60.0
"""The minimum time between two log messages about failures with the same task name and cause."""

_log = logging.getLogger(__name__)


class FailureLog:
    """Writes rate-limited warnings about an instance's failed attempts to the worker's log."""

    def __init__(self) -> None:
        self._quiet_until_s: dict[tuple[str, str], float] = {}

    def add(self, assignment: TaskAssignment, result: AttemptResult, now_s: float) -> None:
        """Log a warning if an attempt has failed. User-facing errors and requests to retry later are not logged."""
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
