"""The metrics behind the cron alerts."""

from __future__ import annotations

import asyncio
from collections import Counter

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.common.metrics.registry import CLUSTER
from coordinator.common.model.cron import LaunchState
from coordinator.common.model.formatting import format_names
from coordinator.core.machine.state import Transition
from coordinator.core.serving import Master
from coordinator.features.cron.launches.job_workers import serving_workers
from coordinator.features.cron.machine.tables import JOBS, LaunchChanged
from coordinator.features.cron.status import failing_jobs
from coordinator.fleet.monitoring.monitor import Monitor

WINDOW_S = 600


class MissedLaunches:
    """Counts recently missed launches as entries are applied, because the history is too large to scan.

    Every master counts, so the value survives a failover. Entries that a master loads from a snapshot are not counted.
    """

    def __init__(self, master: Master) -> None:
        self._clock = master.clock
        self._by_second: Counter[int] = Counter()

    def on_transition(self, transition: Transition) -> None:
        """Count the launches that an entry recorded as missed."""
        for change in transition.changes:
            if isinstance(change, LaunchChanged) and change.after.state is LaunchState.MISSED:
                self._by_second[transition.state.time_ms // 1_000] += 1
                if len(self._by_second) > WINDOW_S:
                    del self._by_second[next(iter(self._by_second))]

    def count(self) -> int:
        """Return the number of launches missed in the last WINDOW_S."""
        start_s = self._clock.wall_ms() // 1_000 - WINDOW_S
        return sum(count for at_s, count in self._by_second.items() if at_s > start_s)


async def publish_cron_metrics(master: Master) -> None:
    """Keep `cron_missed`, `cron_stalled` and `cron_failing` current until cancelled."""
    while True:
        state = await master.read(CONSISTENCY_STALE, None)
        jobs = () if state.settings.is_cron_stopped else JOBS.of(state).values()
        stalled = sum(not (job.paused or serving_workers(state, job)) for job in jobs)
        failing = failing_jobs(state)
        master.shared(Monitor).explain(CLUSTER, "cron_failing", format_names(failing) if failing else "")
        master.shared(Monitor).publish(
            CLUSTER,
            cron_missed=master.shared(MissedLaunches).count(),
            cron_stalled=stalled,
            cron_failing=len(failing),
        )
        await asyncio.sleep(master.config.monitoring.interval_s)
