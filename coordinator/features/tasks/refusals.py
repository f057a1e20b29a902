"""Make a caller whose turn was refused wait as long as it was told to.

Clients that try again at once would otherwise fill an overloaded worker's time with refusals, however cheap those are.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import TooBusy

RETRIES_MAX = 8
"""A caller who sends more turns during one pause is flooding. The rest are refused without asking their owner, which
would take as long again as the HTTP request."""


class _Caller(NamedTuple):
    """A refusal does not delay the same user's other tasks, such as a phone call."""

    user: str
    task: str
    priority: int

    @classmethod
    def of(cls, submission: TaskSubmission) -> _Caller:
        return cls(submission.user, submission.name, submission.priority)


@dataclass
class _Pause:
    message: str
    duration_s: float
    retries: int = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class RetryPauses:
    """The pauses that one router's callers have been asked to make."""

    def __init__(self) -> None:
        self._pauses: dict[_Caller, _Pause] = {}

    def begin(self, submission: TaskSubmission, refusal: TooBusy) -> None:
        """Start a pause, unless the caller is in one. Callers without a user cannot be told apart."""
        caller = _Caller.of(submission)
        if caller.user and caller not in self._pauses:
            self._pauses[caller] = _Pause(str(refusal), refusal.retry_after_s)
            asyncio.get_running_loop().call_later(refusal.retry_after_s, self._end, caller)

    async def wait(self, submission: TaskSubmission) -> None:
        """Return once the caller's pause is over, in the order of arrival. Raises TooBusy beyond RETRIES_MAX."""
        pause = self._pauses.get(_Caller.of(submission)) if self._pauses else None
        if pause is None:
            return
        await pause.ended.wait()
        pause.retries += 1
        if pause.retries > RETRIES_MAX:
            raise TooBusy(pause.message, pause.duration_s)

    def _end(self, caller: _Caller) -> None:
        self._pauses.pop(caller).ended.set()
