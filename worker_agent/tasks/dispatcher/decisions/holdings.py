"""The bytes that each user holds in a partition, in unfinished tasks and dead letters. Pure.

Nothing here is stored: a new dispatcher counts the records that it recovers. Finished tasks have the history's budget.

A full user is refused new work. Work that lets the user's accepted tasks finish has more room, or they would fail for
lack of it and keep the user full as dead letters.
"""

from __future__ import annotations

import sys
from collections import Counter
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import TASK_STATE_FAILED, Task, WakeCondition
from coordinator.common.model.errors import QueueFull, QuotaExceeded

TASK_OVERHEAD_BYTES = 256
"""Charged besides the record, for its keys and its entry in memory."""
SHARES_WITHOUT_USER = 8
CHILD_SHARES = 3
"""Parents that fill one share can each pass their arguments on, with room to spare."""
AWAITED_SIGNAL_SHARES = 4
FULL_ERROR_CHARS = 200
FULL_WAIT_BYTES = 512


class Holding(NamedTuple):
    """What one record counts."""

    user: str
    size_bytes: int
    is_at_rest: bool = True
    """It is dead, or waits for a time or a signal, so refusing other tasks cannot be what keeps it there."""

    @classmethod
    def of(cls, task: Task) -> Holding:
        """Measure an unfinished task or a dead letter."""
        is_at_rest = task.state == TASK_STATE_FAILED or (task.HasField("wait") and not task.wait.children)
        return cls(sys.intern(task.user), task.ByteSize() + TASK_OVERHEAD_BYTES, is_at_rest)


class Holdings:
    """Sums the holdings by user, and checks them against `share_bytes`."""

    def __init__(self, share_bytes: int) -> None:
        self._share_bytes = share_bytes
        self.used_bytes = Counter[str]()
        self._at_rest_bytes = Counter[str]()

    def replace(self, old: Holding | None, new: Holding | None) -> None:
        """Account for a record that has appeared, changed or gone."""
        for holding, sign in ((new, 1), (old, -1)):
            if holding:
                _add(self.used_bytes, holding.user, sign * holding.size_bytes)
                if holding.is_at_rest:
                    _add(self._at_rest_bytes, holding.user, sign * holding.size_bytes)

    def check_task(self, task: Task) -> None:
        """Raise QueueFull if a user has no room for a submission, or QuotaExceeded for a later pipeline stage."""
        if not task.pipeline.stage:
            self._check(task.user, CHILD_SHARES if task.caller_id else 1)
        # The stage's buffer bounds the queued items. Counting them here could stop the stage that would drain them.
        elif self._at_rest_bytes[task.user] >= CHILD_SHARES * self._share(task.user):
            raise QuotaExceeded(self._refusal(task.user))

    def check_signal(self, user: str, is_awaited: bool) -> None:
        """Raise QueueFull if a user has no room for a signal."""
        self._check(user, AWAITED_SIGNAL_SHARES if is_awaited else 1)

    def wait_refusal(self, user: str, wait: WakeCondition) -> str:
        """Return why a user has no room for a wake condition, or "". An ordinary one always fits."""
        if wait.ByteSize() <= FULL_WAIT_BYTES or self.used_bytes[user] < CHILD_SHARES * self._share(user):
            return ""
        return f"cannot wait for {len(wait.signals) + len(wait.children)} things at once: {self._refusal(user)}"

    def shorten_history(self, task: Task) -> None:
        """Keep only the start of a full user's latest error, because errors grow a record that is already accepted."""
        if self.used_bytes[task.user] >= self._share(task.user):
            del task.attempts[:-1]
            for record in (task, task.attempts[-1]):
                if len(record.error) > FULL_ERROR_CHARS:
                    record.error = record.error[:FULL_ERROR_CHARS] + " [shortened: tasks.user_bytes_max is reached]"

    def _share(self, user: str) -> int:
        return self._share_bytes * (1 if user else SHARES_WITHOUT_USER)

    def _check(self, user: str, shares: int) -> None:
        if self.used_bytes[user] >= shares * self._share(user):
            raise QueueFull(self._refusal(user), is_user_limit=True)

    def _refusal(self, user: str) -> str:
        whose = f"of user {user!r}" if user else "without a user"
        limit = "tasks.user_bytes_max" if user else f"{SHARES_WITHOUT_USER} times tasks.user_bytes_max"
        return (
            f"the unfinished tasks and dead letters {whose} hold {self.used_bytes[user]} bytes in this pool, and the "
            f"limit is {self._share(user)} ({limit}); let tasks finish, cancel some, or have an operator drop the "
            "dead letters or raise the limit"
        )


def _add(sums: Counter[str], user: str, size_bytes: int) -> None:
    sums[user] += size_bytes
    if not sums[user]:
        del sums[user]
