"""The rates of shards and of their busiest users."""

from __future__ import annotations

from coordinator.api.v1.session_pb2 import ShardStats, ShardStatsReport
from coordinator.common.model.keys import CACHE_PREFIX
from worker_agent.cluster.load.shard_rates import USERS_REPORTED, ShardRates


class Worker:
    """Has all its users in shard 1."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.now_s = 0.0
        self.rates = ShardRates(self.counts, lambda _: 1, self.now_s)

    def report(self, counts: dict[str, int], shard_id: int = 1) -> ShardStats:
        """Return a shard's statistics after two seconds with these operations."""
        self.counts.update(counts)
        self.now_s += 2
        report = ShardStatsReport(shards=[ShardStats(shard_id=shard_id)])
        self.rates.add_to(report, self.now_s)
        return report.shards[0]


def test_a_busy_user_stands_out_among_thousands() -> None:
    """The rates are right from the first report on, and reserved keys count but are no users."""
    worker = Worker()
    for step in range(5):
        crowd = {f"user-{step}-{number}": 1 for number in range(2_000)}
        stats = worker.report(crowd | {"ann": 100, CACHE_PREFIX: 500})
        assert stats.operations_per_s == 1_300
        assert max(stats.busiest_users.values()) == stats.busiest_users["ann"] == 50
        assert len(stats.busiest_users) == USERS_REPORTED
        assert not worker.counts


def test_an_idle_shard_forgets_its_users() -> None:
    """Two minutes after the last operation, nothing is left to report."""
    worker = Worker()
    worker.report({"ann": 1_000})
    reports = [worker.report({}) for _ in range(60)]
    assert reports[-1] == ShardStats(shard_id=1)


def test_a_shard_that_returns_starts_afresh() -> None:
    """A former primary keeps no rate."""
    worker = Worker()
    worker.report({"ann": 1_000})
    assert worker.report({"ann": 1_000}, shard_id=2) == ShardStats(shard_id=2)
    assert worker.report({}) == ShardStats(shard_id=1)
