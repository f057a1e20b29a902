"""Make a caller whose turn was refused wait as long as it was told to.

Clients that try again at once would otherwise fill an overloaded worker's time with refusals, however cheap those are.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import TaskSubmission


class _Caller(NamedTuple):
    """A refusal does not delay the same user's other tasks, such as a phone call."""

    user: str
    task: str
    priority: int

    @classmethod
    def of(cls, submission: TaskSubmission) -> _Caller:
        return cls(submission.user, submission.name, submission.priority)


class RetryPauses:
    """The pauses that one router's callers have been asked to make."""

    def __init__(self) -> None:
        self._ends: dict[_Caller, asyncio.Event] = {}

    def begin(self, refused: TaskSubmission, pause_s: float) -> None:
        """Start a pause, unless the caller is in one. Callers without a user cannot be told apart."""
        caller = _Caller.of(refused)
        if caller.user and caller not in self._ends:
            self._ends[caller] = asyncio.Event()
            asyncio.get_running_loop().call_later(pause_s, lambda: self._ends.pop(caller).set())

    async def wait(self, submission: TaskSubmission) -> None:
        """Return once the caller's pause is over. Submissions go on in the order in which they came."""
        end = self._ends.get(_Caller.of(submission)) if self._ends else None
        if end:
            await end.wait()
