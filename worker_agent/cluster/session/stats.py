"""Leave unchanged shards out of a worker's periodic statistics reports, to save the leader's time."""

from __future__ import annotations

from coordinator.api.v1 import session_pb2

FULL_REPORT_AFTER_S = 9.0
"""Time after a full stats report from which the next report again includes the unchanged shards.

The leader reconsiders splits and merges when a shard is reported. The value is just under an idle worker's reporting
interval.
"""


class StatsFilter:
    """Reduces a stats report to the shards that changed. Call `reset` whenever the leader may lack the last report."""

    def __init__(self) -> None:
        self._last: session_pb2.ShardStatsReport | None = None
        self._full_at_s = 0.0

    def reset(self) -> None:
        """Send the next report in full."""
        self._last = None

    def changes(self, now_s: float, report: session_pb2.ShardStatsReport) -> session_pb2.ShardStatsReport | None:
        """Return the part of `report` to send, or None if there is nothing.

        A copy in progress is always included, so that its rate decays when it stalls. The list of retained copies is
        always complete, because it replaces the leader's list and drives its decisions about them.
        """
        last, self._last = self._last, report
        if last is None or (report.shards and now_s >= self._full_at_s):
            self._full_at_s = now_s + FULL_REPORT_AFTER_S
            return report
        before = {stats.shard_id: stats for stats in last.shards}
        changed = [stats for stats in report.shards if stats.copy_rows or stats != before.get(stats.shard_id)]
        if not (changed or report.copies or last.copies):
            return None
        return session_pb2.ShardStatsReport(shards=changed, copies=report.copies)
