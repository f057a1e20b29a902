"""Which attempts count towards a task's `attempts_max`. Pure.

Only failures since the last commit point count, and not a crash that hits a handler while it waits. Attempts report
both, but a report can die with its instance. So the count is checked against the journal before it ends a task.
"""

from __future__ import annotations

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task, TaskAttempt

_CRASHES = {task_pb2.ATTEMPT_OUTCOME_LOST, task_pb2.ATTEMPT_OUTCOME_CRASHED}
RETRIED_OUTCOMES = {task_pb2.ATTEMPT_OUTCOME_FAILED, task_pb2.ATTEMPT_OUTCOME_TIMED_OUT, *_CRASHES}
_UNCOUNTED_OUTCOMES = {
    task_pb2.ATTEMPT_OUTCOME_RELEASED,
    task_pb2.ATTEMPT_OUTCOME_SUSPENDED,
    task_pb2.ATTEMPT_OUTCOME_INTERRUPTED,
}
CRASH_LOOP_ATTEMPTS, CRASH_LOOP_MS = 10, 3_600_000
"""So many idle crashes in a row within this time are one failure: a program that the task started may be the cause."""


def count_last_attempt(task: Task) -> bool:
    """Count the attempt that has just ended if it is a failure, and return whether it is."""
    last, recent = task.attempts[-1], task.attempts[-CRASH_LOOP_ATTEMPTS:]
    is_loop = last.number % CRASH_LOOP_ATTEMPTS == 0 and all(
        each.is_idle and last.finished_unix_ms - each.started_unix_ms < CRASH_LOOP_MS for each in recent
    )
    last.is_idle = last.is_idle and last.outcome in _CRASHES and not is_loop
    task.failures += (is_failure := _is_failure(last))
    return is_failure


def is_out_of_attempts(task: Task) -> bool:
    """Return whether a task is being sealed only because of its count, which its journal may still correct."""
    return (
        task.closing_state == task_pb2.TASK_STATE_FAILED
        and task.failures >= task.attempts_max
        and task.attempts[-1].outcome in RETRIED_OUTCOMES
    )


def has_attempts_left(task: Task, head: JournalHead) -> bool:
    """Return whether the journal of a task that is being sealed shows that it must continue."""
    return is_out_of_attempts(task) and recount(task, head) < task.attempts_max


def recount(task: Task, head: JournalHead) -> int:
    """Count the failures since a journal's last commit point. Attempts that the record has dropped all count."""
    last, first = task.attempts[-1], head.committed_attempt
    if first and head.attempt > last.number:  # A newer dispatcher has already let the task continue.
        return 0
    if not 0 < first <= last.number:  # A restore can rewind the numbers.
        return task.failures
    excused = {each.number for each in task.attempts if each.number >= first and not _is_failure(each)}
    if head.is_at_commit_point and any(each.number == first and each.outcome in _CRASHES for each in task.attempts):
        excused.add(first)
    return last.number - first + 1 - len(excused)


def _is_failure(attempt: TaskAttempt) -> bool:
    return attempt.outcome not in _UNCOUNTED_OUTCOMES and not attempt.is_idle
