"""Track which of a pool's tasks are in a provider outage, over a quota, or paused by a code change, and why. No I/O.

Invariant: each task backs off by itself, so one user's bad API key or one tool's outage delays no other task.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import Task, TaskAttempt
from coordinator.fleet.tasks.differences import describe_publicly
from worker_agent.tasks.dispatcher.entries import QueueEntry

CAUSE_CHARS_MAX = 400
RETRY_MS = 15_000
"""An outage counts as over if no task has failed within this time after the last retry was due."""


@dataclass(slots=True)
class HandlerOutage:
    """The tasks of one handler that wait for a provider."""

    since_ms: int
    """The Unix time in ms since which no waiting task has made progress, and no task of the handler has succeeded."""
    until_ms: int = 0
    """The Unix time in ms at which the outage counts as over, unless another task fails."""
    cause: str = ""
    entries: set[QueueEntry] = field(default_factory=set)

    def stalled_ms(self, now_ms: int) -> int:
        """Return how long the outage has blocked the whole handler, or 0 if it counts as over."""
        return max(0, now_ms - self.since_ms) if now_ms < self.until_ms else 0


class Pause(NamedTuple):
    """The app version and the cause of a task's latest pause, which happens when replay differs from the journal."""

    version: str
    cause: str
    is_repeated: bool


def ended_attempts(task: Task) -> list[TaskAttempt]:
    """Return a task's attempts without the running one, or one empty attempt."""
    return [each for each in task.attempts if each.finished_unix_ms] or [TaskAttempt()]


def cause_of(task: Task) -> str:
    """Return why a task is in an outage, for those who may read its errors."""
    attempt = ended_attempts(task)[-1]
    return " ".join((attempt.provider_fault or attempt.error).split())[:CAUSE_CHARS_MAX]


def public_cause_of(task: Task) -> str:
    """Return why a task is in an outage, for every role. The reason of an app's `Outage` is a payload."""
    fault = ended_attempts(task)[-1].provider_fault
    return fault or f"task {task.name} has raised Outage (see `clusterctl tasks show {task.id}` for the reason)"


class Obstacles:
    """The blocked tasks of one pool. A task stays listed through its retries, until it makes progress."""

    def __init__(self) -> None:
        self.outages: dict[str, HandlerOutage] = {}
        """The current provider outages, by handler name."""
        self.retrying: set[QueueEntry] = set()
        """The tasks in an outage that are running."""
        self.paused: dict[QueueEntry, Pause] = {}
        self.over_quota: set[QueueEntry] = set()

    def update(self, entry: QueueEntry, task: Task) -> None:
        """Record whether a task is in an outage, paused or over a quota.

        Call it when a task that has run before is queued or loaded.
        """
        entry.is_in_outage = bool(task.outage_unix_ms)
        if entry.is_in_outage:
            self._add_to_outage(entry, task)
        else:
            self.remove(entry)
        last = ended_attempts(task)[-1]
        if task.pauses:
            self.paused[entry] = Pause(
                version=last.app_version, cause=describe_publicly(task.difference), is_repeated=task.pauses > 1
            )
        elif last.is_over_quota:
            self.over_quota.add(entry)

    def _add_to_outage(self, entry: QueueEntry, task: Task) -> None:
        self.paused.pop(entry, None)
        self.over_quota.discard(entry)
        outage = self.outages.setdefault(entry.name, HandlerOutage(since_ms=task.outage_unix_ms))
        if entry not in outage.entries:  # An outage must not look new after a failover.
            outage.since_ms = min(outage.since_ms, task.outage_unix_ms)
        outage.until_ms = max(outage.until_ms, task.due_unix_ms + RETRY_MS)
        outage.cause = public_cause_of(task)
        outage.entries.add(entry)

    def remove(self, entry: QueueEntry) -> None:
        """Forget a task that has made progress or has left memory."""
        self.paused.pop(entry, None)
        self.over_quota.discard(entry)
        self.retrying.discard(entry)
        outage = self.outages.get(entry.name)
        if outage:
            outage.entries.discard(entry)
            if not outage.entries:
                del self.outages[entry.name]

    def note_recovery(self, name: str, now_ms: int) -> None:
        """Restart a handler's outage clock, because one of its tasks has made progress or succeeded."""
        if name in self.outages:
            self.outages[name].since_ms = now_ms
