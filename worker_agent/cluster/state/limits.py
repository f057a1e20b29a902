"""Measure users against their limits, and remember the tasks whose commits exceeded them. No I/O.

A user's size is the keys, the values and the entries of the logs. Journals, blobs, threads and unswept log rows do
not count.
"""

from __future__ import annotations

import math

from coordinator.api.v1.thread_pb2 import ThreadTotals
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.keys import JOURNAL_PREFIX, THREAD_TOTALS_KEY
from worker_agent.cluster.state.logs import read_totals, stored_size
from worker_agent.cluster.state.references import blob_row_bytes
from worker_agent.cluster.storage.interface import Reader, UserSize

NEAR_SHARE = 0.8
"""Fraction of the key or byte limit from which `clusterctl status` reports a user as near the limit."""
FULL_ROOM_BYTES = 64 << 10
"""Bytes left under a user's size limit below which the user counts as full.

With more room, a refusal only shows that the write was too large.
"""
REFUSAL_TTL_S = 600.0
"""How long a task stays blocked for a user after its commit exceeded the user's size limit.

It then gets another try, because its code may have changed.
"""
REFUSED_USERS_MAX = 10_000
REFUSED_TASKS_MAX = 32
HOW_TO_FREE = (
    "trim a log with `ctx.state.trim(KEY, keep=N)` or `clusterctl state trim USER KEY --keep N`, "
    "or delete keys (`clusterctl state scan USER` lists them)"
)


def over_limit(amount: int, unit: str, limit: int) -> Refused:
    """Return the error for a write that would give its user too many "keys" or "bytes"."""
    return Refused(
        RefusalReason.PRECONDITION,
        f"the user would have {amount} {unit}, above the limit of {limit}; {HOW_TO_FREE}, "
        f"or raise state.user_{unit}_max",
    )


def state_size(reader: Reader, user: str) -> UserSize:
    """Return what counts towards a user's limits. The cost grows with the number of keys, but not of log entries."""
    totals = read_totals(reader, user)
    if totals is None and not reader.keys(user, 1, "", JOURNAL_PREFIX):
        return reader.size(user)
    size = reader.size_before(user, JOURNAL_PREFIX)
    return UserSize(size.keys, size.bytes + (totals.live_bytes if totals else 0))


def journal_bytes(reader: Reader, user: str) -> int:
    """Return the size of a user's task journals."""
    others = reader.size_before(user, JOURNAL_PREFIX).bytes + stored_size(read_totals(reader, user)).bytes
    return max(0, reader.size(user).bytes - others - blob_row_bytes(reader, user) - thread_size(reader, user).bytes)


def thread_size(reader: Reader, user: str) -> UserSize:
    """Estimate the number of rows and bytes that store a user's conversation threads."""
    totals = ThreadTotals.FromString(b"".join(item.value for item in reader.get(user, [THREAD_TOTALS_KEY])))
    return UserSize(totals.rows, totals.bytes)


def used_share(size: UserSize, settings: StateSettings) -> float:
    """Return the fraction used of the per-user key limit or byte limit, whichever fraction is higher."""
    return max(size.keys / settings.user_keys_max, size.bytes / settings.user_bytes_max)


class Refusals:
    """The task names whose commits were refused because a user is full. Their next runs stop before any step."""

    def __init__(self) -> None:
        self._by_user: dict[str, dict[str, float]] = {}

    def add(self, now_s: float, user: str, task_name: str, *, is_full: bool) -> None:
        """Record that a task's commit exceeded a user's size limit.

        The task is blocked for REFUSAL_TTL_S if the user `is_full`, and otherwise from its second refusal in a row.
        """
        tasks = self._by_user.setdefault(user, {})
        tasks[task_name] = now_s + REFUSAL_TTL_S if is_full or task_name in tasks else -math.inf
        if len(tasks) > REFUSED_TASKS_MAX:
            del tasks[next(iter(tasks))]
        if len(self._by_user) > REFUSED_USERS_MAX:
            del self._by_user[next(iter(self._by_user))]

    def clear(self, user: str) -> None:
        """Forget the refusals of a user who may have room again."""
        self._by_user.pop(user, None)

    def of(self, now_s: float, user: str) -> list[str]:
        """Return the names of the tasks that are blocked for a user because their commits exceeded a size limit."""
        tasks = self._by_user.get(user)
        return [name for name, until_s in tasks.items() if now_s < until_s] if tasks else []
