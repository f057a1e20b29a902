"""Measure users against their limits, and remember the tasks whose commits exceeded them. Pure.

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
"""A user at this share of a limit shows in `clusterctl status`."""
FULL_ROOM_BYTES = 64 << 10
"""A user with less room than this counts as full. With more, a refusal only shows that the write was too large."""
REFUSAL_TTL_S = 600.0
"""After this time a refused task gets another try, because its code may have changed."""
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
    """Return about how much of a user's size is threads."""
    totals = ThreadTotals.FromString(b"".join(item.value for item in reader.get(user, [THREAD_TOTALS_KEY])))
    return UserSize(totals.rows, totals.bytes)


def used_share(size: UserSize, settings: StateSettings) -> float:
    """Return the share that a user has used of the nearer limit."""
    return max(size.keys / settings.user_keys_max, size.bytes / settings.user_bytes_max)


class Refusals:
    """The task names whose commits were refused because a user is full. Their next runs stop before any step."""

    def __init__(self) -> None:
        self._by_user: dict[str, dict[str, float]] = {}

    def add(self, now_s: float, user: str, task_name: str, *, is_full: bool) -> None:
        """Remember a refusal. Unless the user `is_full`, only the second one in a row counts."""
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
        """Return the names of the user's refused tasks."""
        tasks = self._by_user.get(user)
        return [name for name, until_s in tasks.items() if now_s < until_s] if tasks else []
