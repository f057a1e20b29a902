"""Timers and batching for controllers.

An early timer costs only a redundant check, but a late one misses a deadline. Controllers therefore set the earliest
possible deadline and reset it when it fires. This keeps timer updates off the heartbeat path.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable
from typing import Any, NamedTuple

from coordinator.common.model import Monotonic, WallMs


class Moment(NamedTuple):
    """A reading of both clocks: `now` for durations, `wall` for schedules and display."""

    now: Monotonic
    wall: WallMs


def earliest(*times: Monotonic | None) -> Monotonic | None:
    """Return the earliest time that is not None, or None if there is none."""
    given = [time for time in times if time is not None]
    return min(given) if given else None


class Timers[Subject: Hashable]:
    """One deadline per subject, which is an orderable key such as a worker id.

    Invariant: the first heap entry that still matches `_due` is the earliest deadline.
    """

    def __init__(self) -> None:
        self._due: dict[Subject, Monotonic] = {}
        self._heap: list[tuple[Monotonic, Any]] = []

    def set(self, subject: Subject, due: Monotonic | None) -> None:
        """Set the subject's timer, or clear it if `due` is None."""
        if due is None:
            self._due.pop(subject, None)
        elif self._due.get(subject) != due:
            self._due[subject] = due
            heapq.heappush(self._heap, (due, subject))

    def take_due(self, now: Monotonic) -> list[Subject]:
        """Clear the expired timers and return their subjects in deadline order."""
        due: list[Subject] = []
        while self._heap and self._heap[0][0] <= now:
            time, subject = heapq.heappop(self._heap)
            if self._due.get(subject) == time:
                del self._due[subject]
                due.append(subject)
        return due

    def next_wake(self) -> Monotonic | None:
        """Return the earliest deadline, or None if no timer is set."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None


class SubjectBatcher[Subject: Hashable]:
    """Collects subjects into a batch that is due `wait_s` after the first was added."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._subjects: dict[Subject, None] = {}
        self.due_at: Monotonic | None = None
        """When the batch is due; None while it is empty."""

    def add(self, now: Monotonic, subject: Subject) -> None:
        """Add a subject to the batch."""
        self._subjects[subject] = None
        if self.due_at is None:
            self.due_at = Monotonic(now + self._wait_s)

    def hurry(self, now: Monotonic) -> None:
        """Make a non-empty batch due immediately."""
        if self.due_at is not None:
            self.due_at = now

    def take_due(self, now: Monotonic) -> list[Subject]:
        """Take the batch if it is due; otherwise return an empty list."""
        return self.take() if self.due_at is not None and self.due_at <= now else []

    def take(self) -> list[Subject]:
        """Clear the batch and return its subjects in insertion order."""
        subjects = list(self._subjects)
        self._subjects.clear()
        self.due_at = None
        return subjects
