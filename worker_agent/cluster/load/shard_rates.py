"""Turn the operations that were counted for each user into each shard's rate and busiest users. No I/O.

A request only increments its user's counter. Each report empties the counters, and keeps `USERS_KEPT` users for a
shard. So a shard's rate is complete, while a user's lacks the times at which the user was not among those.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Mapping

from coordinator.api.v1.session_pb2 import ShardStats, ShardStatsReport
from coordinator.common.model.keys import SYSTEM_PREFIX, key_hash

SMOOTHING_S = 10.0
"""The time constant of the moving averages."""
USERS_KEPT = 32
USERS_REPORTED = 5
RATE_PER_S_MIN = 0.05
"""The rate, in operations per second, below which a user is dropped from a shard's busiest users."""


class _RecentOperations:
    """Exponentially decaying sums of one shard's operations, and of the time in which they were counted.

    Both decay at the same rate, so their ratio is correct even in a new primary's first reports.
    """

    def __init__(self) -> None:
        self._duration_s = 0.0
        self._total = 0.0
        self._by_user: dict[str, float] = {}
        """The decayed operation counts of the busiest users, by user and highest first."""

    def add(self, counts: Mapping[str, int], elapsed_s: float) -> None:
        kept_share = math.exp(-elapsed_s / SMOOTHING_S)
        self._duration_s = self._duration_s * kept_share + elapsed_s
        self._total = self._total * kept_share + sum(counts.values())
        by_user = {user: count * kept_share for user, count in self._by_user.items()}
        for user, count in counts.items():
            if not user.startswith(SYSTEM_PREFIX):
                by_user[user] = by_user.get(user, 0.0) + count
        busiest = heapq.nlargest(USERS_KEPT, by_user, key=by_user.__getitem__)
        count_min = RATE_PER_S_MIN * self._duration_s
        self._by_user = {user: by_user[user] for user in busiest if by_user[user] > count_min}

    def fill(self, stats: ShardStats) -> None:
        # Rounding lets the statistics of an idle shard stop changing, and unchanged ones are not sent.
        stats.operations_per_s = round(self._total / self._duration_s, 1)
        for user in list(self._by_user)[:USERS_REPORTED]:
            stats.busiest_users[user] = round(self._by_user[user] / self._duration_s, 1)


class ShardRates:
    """Computes the operations per second and the busiest users of each shard whose primary is this worker.

    Requests increment `counts`, the number of operations by user. `shard_at` returns a key hash's shard id.
    """

    def __init__(self, counts: dict[str, int], shard_at: Callable[[int], int], now_s: float) -> None:
        self._counts = counts
        self._shard_at = shard_at
        self._reported_s = now_s
        self._shards: dict[int, _RecentOperations] = {}

    def add_to(self, report: ShardStatsReport, now_s: float) -> None:
        """Add the rates to a report of all primaries, and forget the shards that it lacks."""
        elapsed_s = now_s - self._reported_s
        if elapsed_s <= 0:
            return
        self._reported_s = now_s
        by_shard: defaultdict[int, dict[str, int]] = defaultdict(dict)
        for user, count in self._counts.items():
            by_shard[self._shard_at(key_hash(user))][user] = count
        self._counts.clear()

        before = self._shards
        self._shards = {}
        for stats in report.shards:
            recent = before.get(stats.shard_id) or _RecentOperations()
            recent.add(by_shard[stats.shard_id], elapsed_s)
            recent.fill(stats)
            self._shards[stats.shard_id] = recent
