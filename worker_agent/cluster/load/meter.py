"""Measure this worker's utilization."""

from __future__ import annotations

import time

import psutil

from coordinator.api.v1.session_pb2 import Utilization
from worker_agent.cluster.load.loops import LoopUse, read_loop_times
from worker_agent.cluster.load.utilization import AppLoad, compute_own_use, compute_utilization


class UtilizationMeter:
    """Measures the utilization of this worker, relative to its limits `cores` and `memory_bytes`.

    `app_bytes` is the part of that memory which its handlers and sandboxes may use.
    """

    def __init__(self, *, cores: float, memory_bytes: float, app_bytes: float) -> None:
        self._app_bytes = app_bytes
        self._cores = cores
        self._memory_bytes = memory_bytes
        self._process = psutil.Process()
        self._loop = LoopUse(read_loop_times(self._process), time.monotonic())

    def measure(self, app: AppLoad, *, used_bytes: float) -> Utilization:
        """Return the recent utilization. `used_bytes` is the memory of the worker and all its processes."""
        self._loop.observe(read_loop_times(self._process), time.monotonic())
        host = psutil.virtual_memory()
        limit_bytes = min(self._memory_bytes, host.total, self._process.memory_info().rss + self._app_bytes)
        # What other programs on the host have taken is not the worker's to use.
        usable_bytes = min(limit_bytes, used_bytes + host.available)
        memory_share = used_bytes / max(1, usable_bytes)
        loop = self._loop.beside(app.gateway_loop) if app.gateway_loop else self._loop
        utilization = compute_utilization(loop, app, cores=self._cores, memory_share=memory_share)
        own = compute_own_use(loop, app, cores=self._cores, memory_share=used_bytes / max(1, limit_bytes))
        utilization.own.CopyFrom(own)
        return utilization
