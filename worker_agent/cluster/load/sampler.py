"""Sample the load of this worker and its host, for routing."""

from __future__ import annotations

from collections.abc import Callable

import psutil

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.runtime.cgroups import usable_cores
from coordinator.common.runtime.ticks import Activity, next_tick
from worker_agent.base.process.cgroup_limits import machine_share, read_app_memory_bytes, read_limits
from worker_agent.cluster.load.meter import UtilizationMeter
from worker_agent.cluster.load.utilization import AppLoad
from worker_agent.cluster.telemetry.reporter import MetricsReporter
from worker_agent.cluster.telemetry.system import compute_metrics, read_counters

SAMPLE_INTERVAL_S = 2.0
"""About as often as an instance reports its load to the dispatchers. An idle worker samples less often."""


class LoadSampler:
    """Holds the latest sample, which heartbeats carry to the leader and the executor to the dispatchers."""

    def __init__(self, reporter: MetricsReporter, app_load: Callable[[], AppLoad]) -> None:
        self._reporter = reporter
        self._app_load = app_load
        self.latest = NodeMetrics()

    @property
    def used_bytes(self) -> float:
        """The memory of the worker and all its processes, as measured some seconds ago."""
        return self._reporter.resources.get("memory_bytes", 0)

    async def run(self, activity: Activity, heartbeat_s: float) -> None:
        """Sample until cancelled. The first sample is early, so that a new worker shows its load."""
        process = psutil.Process()
        before = read_counters(process)
        limits = read_limits()
        app_bytes = machine_share() * read_app_memory_bytes()
        meter = UtilizationMeter(cores=usable_cores(limits), memory_bytes=limits.memory_bytes, app_bytes=app_bytes)
        await next_tick(heartbeat_s)
        while True:
            after = read_counters(process)
            metrics = compute_metrics(before, after, self._reporter.resources)
            before = after
            metrics.utilization.CopyFrom(meter.measure(self._app_load(), used_bytes=self.used_bytes))
            self.latest = metrics
            await activity.next_tick(max(heartbeat_s, SAMPLE_INTERVAL_S))
