"""Start fewer attempts while this instance's event loops lag. See ../../load/README.md.

Invariant: no handler process is sampled until a pool is running as many attempts as it always may.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from worker_agent.load.lag import (
    SAMPLE_PRESSURE_MAX,
    WORKER_LAG_S,
    WORKER_LAG_WITH_P0_S,
    Lag,
    RunningLimit,
    blame_attempts,
    sample_own_lag_s,
)
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.owners.holder import Holder
from worker_agent.tasks.executor.processes.supervisor import Supervisor

CALL_S = 300.0
"""For how long after a P0 attempt WORKER_LAG_WITH_P0_S applies. It costs throughput, so other apps are spared."""


class InstanceThrottle:
    """Limits the attempts of an instance's elastic pools."""

    def __init__(self, holder: Holder, capacity: Capacity, supervisor: Supervisor) -> None:
        self._has_started = asyncio.Event()
        self._serves_p0_until_s = -math.inf
        self._limits = defaultdict[str, RunningLimit](RunningLimit)
        self._holder = holder
        self._capacity = capacity
        self._supervisor = supervisor

    def note_start(self, priority: int) -> None:
        """Take note of a new attempt."""
        self._has_started.set()
        if priority == TASK_PRIORITY_P0:
            self._serves_p0_until_s = time.monotonic() + CALL_S

    async def run(self) -> None:
        """Follow the lag whenever many attempts are running, until cancelled."""
        while await self._has_started.wait():
            worker_lag = Lag()
            while True:
                lag_s = await sample_own_lag_s()
                pools = [pool for pool in self._holder.pools if self._is_crowded(pool)]
                if not pools:
                    break
                serves_p0 = time.monotonic() < self._serves_p0_until_s
                worker_lag.observe(lag_s, tolerated_s=WORKER_LAG_WITH_P0_S if serves_p0 else WORKER_LAG_S)
                running = sum(slots.busy_peak for slots in self._holder.pools.values())
                worker_pressure = blame_attempts(worker_lag.pressure, running=running)
                for pool in pools:
                    self._holder.limit(pool, self._limit_of(pool, worker_pressure))
            self._has_started.clear()

    def _is_crowded(self, pool: str) -> bool:
        """Return whether a pool has a limit, or may need one."""
        slots = self._holder.pools[pool]
        if slots.limit is not None:
            return True
        return pool in self._capacity.elastic_pools and slots.busy_peak >= self._capacity.slots_min(pool)

    def _limit_of(self, pool: str, worker_pressure: float) -> int | None:
        running = self._holder.pools[pool].busy_peak
        if not running or pool not in self._capacity.elastic_pools:
            self._limits.pop(pool, None)
            return None
        # One process that answers is enough, because it can take the new attempts. Without any, they would pile up.
        pressures = [loop.sample_pressure() for loop in self._supervisor.loops(pool)]
        handler_pressure = min(pressures, default=SAMPLE_PRESSURE_MAX)
        return self._limits[pool].update(
            max(worker_pressure, handler_pressure),
            running=running,
            running_min=self._capacity.slots_min(pool),
        )
