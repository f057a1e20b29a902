"""Find the loops that users have enabled but no cron job runs, so that `clusterctl status` can name them.

A loop is a user's schedule that takes its times from the cron job that fans out its task (`timing.is_loop`). Without
that job the schedule has no timer, so nothing else ever looks at it. This module is read-only.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.session_pb2 import ShardStatsReport
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import SCHEDULE_PREFIX
from coordinator.common.runtime.ticks import next_tick
from worker_agent.cluster.state.interface import HostedShard, ShardHost, serving_reader
from worker_agent.cluster.state.walks import WalkThrottle
from worker_agent.cluster.storage.interface import Reader

INTERVAL_S = 30.0
USERS_READ_MAX = 4
"""Maximum number of users whose schedule is read, per task and shard, to see whether it is a loop.

The limit is needed because every user may have an ordinary schedule that is named after a task.
"""

_log = logging.getLogger(__name__)


class JoblessLoops:
    """Scans a worker's primary shards for loop schedules, which need a cron job to run them, that have no job."""

    def __init__(self, host: ShardHost, catalog: Callable[[], Catalog]) -> None:
        self._host = host
        self._catalog = catalog
        self._tasks_by_shard: dict[int, set[str]] = {}

    async def run(self) -> None:
        """Call `make_pass` every INTERVAL_S until cancelled."""
        while True:
            await next_tick(INTERVAL_S)
            try:
                await self.make_pass()
            except Exception:
                _log.exception("internal error while looking for loops without a job")

    async def make_pass(self) -> None:
        """Find the tasks with a loop schedule but no cron job in each primary shard. Unreadable shards are skipped."""
        throttle = WalkThrottle()
        found = {}
        for shard in [each for each in self._host.shards if each.is_primary]:
            with suppress(CoordinatorError):
                found[shard.shard_id] = await self._find(shard, throttle)
            await throttle.step()
        self._tasks_by_shard = found

    def add_to(self, report: ShardStatsReport) -> None:
        """Set each shard's `loops_without_job` in a report, omitting tasks that have got a job since the last scan."""
        jobless = _tasks_without_job(self._catalog())
        for stats in report.shards:
            enabled = self._tasks_by_shard.get(stats.shard_id, set())
            stats.loops_without_job[:] = sorted(enabled & jobless)

    async def _find(self, shard: HostedShard, throttle: WalkThrottle) -> set[str]:
        enabled: set[str] = set()
        if not serving_reader(shard).scan_index(SCHEDULE_PREFIX, 1):
            return enabled
        for task in _tasks_without_job(self._catalog()):
            if _is_enabled(serving_reader(shard), task):
                enabled.add(task)
            await throttle.step()
        return enabled


def _tasks_without_job(catalog: Catalog) -> set[str]:
    if catalog.is_on_hold:  # No job runs then, and the status says so.
        return set()
    return {*catalog.tasks, *catalog.pipelines}.difference(catalog.loops)


def _is_enabled(reader: Reader, task: str) -> bool:
    key = SCHEDULE_PREFIX + task
    users = [entry.user for entry in reader.scan_index(key, USERS_READ_MAX) if entry.key == key]
    rows = [row for user in users for row in reader.get(user, [key])]
    return any(ScheduleDefinition.FromString(row.value).timing.is_loop for row in rows)
