"""Which shard statistics a session sends."""

from coordinator.api.v1.session_pb2 import ShardStats, ShardStatsReport
from coordinator.api.v1.types_pb2 import ShardCopy
from tests.unit.worker_agent.cluster.session.test_machine import Driver
from worker_agent.cluster.session.interface import AssignmentApplied, ReportsReady, Send, StreamOpened
from worker_agent.cluster.session.stats import StatsFilter

ONE, TWO = ShardStats(shard_id=1, users=5), ShardStats(shard_id=2, users=7)
BOTH = ShardStatsReport(shards=[ONE, TWO])


def test_only_changed_shards_are_sent() -> None:
    stats, grown = StatsFilter(), ShardStats(shard_id=2, users=8)
    assert stats.changes(0, BOTH) == BOTH
    assert stats.changes(0, BOTH) is None
    assert stats.changes(0, ShardStatsReport(shards=[ONE, grown])) == ShardStatsReport(shards=[grown])


def test_idle_shards_are_repeated_now_and_then() -> None:
    stats = StatsFilter()
    stats.changes(0, BOTH)
    assert [stats.changes(now_s, BOTH) for now_s in (2, 8, 10, 12, 20)] == [None, None, BOTH, None, BOTH]


def test_a_worker_without_shards_reports_once() -> None:
    stats = StatsFilter()
    assert stats.changes(0, ShardStatsReport()) == ShardStatsReport()
    assert all(stats.changes(now_s, ShardStatsReport()) is None for now_s in range(30))


def test_a_stalled_copy_is_still_reported() -> None:
    stats, report = StatsFilter(), ShardStatsReport(shards=[ShardStats(shard_id=1, copy_rows=10, copied_rows=3)])
    assert [stats.changes(0, report), stats.changes(0, report)] == [report, report]


def test_retained_copies_are_reported_until_they_are_gone() -> None:
    stats, report, empty = StatsFilter(), ShardStatsReport(copies=[ShardCopy(shard_id=1)]), ShardStatsReport()
    assert [stats.changes(0, each) for each in (report, report, empty, empty)] == [report, report, empty, None]


def test_a_new_session_or_assignment_gets_a_full_report() -> None:
    driver = Driver()

    def sent() -> list[ShardStatsReport]:
        return [each.request.shard_stats for each in driver.feed(ReportsReady(stats=BOTH)) if isinstance(each, Send)]

    driver.open()
    assert (sent(), sent()) == ([BOTH], [])
    driver.feed(AssignmentApplied(2))
    assert sent() == [BOTH]
    driver.fail()
    driver.feed(StreamOpened(driver.stream))
    driver.welcome()
    assert sent() == [BOTH]
