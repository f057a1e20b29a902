"""`/health/ready`: whether a rolling update may go on to the next worker.

A restarted worker is healthy before it is in sync again. Stopping the next one then could leave a shard with fewer than
`min_in_sync` replicas. Catching up is checked only until it first succeeds, so that a later failure of the masters or
of another worker does not take every gateway out of service.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any

from coordinator.api import records
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.health import combine, verdict_for
from worker_agent.cluster.telemetry.health import WorkerStatus

CHECK_INTERVAL_S_MIN = 1.0
"""The endpoint is unauthenticated, and each check loads the masters."""


def has_caught_up(worker_id: str, shards: Iterable[records.Shard], connected: Collection[str], replicas: int) -> bool:
    """Return whether no shard lacks a replica that this worker could supply. That needs a connected primary."""
    return all(
        worker_id in shard.in_sync or len(shard.in_sync) >= replicas for shard in shards if shard.primary in connected
    )


class Readiness:
    """Answers readiness probes. It queries the masters only after a probe."""

    def __init__(self, cluster: AsyncClusterClient, status: Callable[[], WorkerStatus]) -> None:
        self._cluster = cluster
        self._status = status
        self._probed = asyncio.Event()
        self._has_caught_up = False

    def respond(self) -> tuple[int, dict[str, Any]]:
        """Return the HTTP status code and JSON body."""
        self._probed.set()
        problem = "" if self._has_caught_up else "shard replicas are not in sync yet"
        verdict = combine(self._status().verdict, verdict_for(problem, "starting"))
        return 200 if verdict.is_serving else 503, verdict._asdict()

    async def run(self) -> None:
        """Check after each probe, until the worker has caught up."""
        while not self._has_caught_up:
            await self._probed.wait()
            self._probed.clear()
            with suppress(CoordinatorError):
                self._has_caught_up = self._status().is_connected and await self._check(self._status().worker_id)
            await asyncio.sleep(CHECK_INTERVAL_S_MIN)

    async def _check(self, worker_id: str) -> bool:
        connected = {view.node.id: view.node for view in (await self._cluster.nodes.list()).nodes if view.connected}
        if worker_id not in connected or connected[worker_id].state == "joining":
            return False
        if connected[worker_id].is_stateless:
            return True
        replicas = (await self._cluster.status()).settings.replicas
        # It cannot supply a replica of a shard that its machine already holds.
        machines = {node.id: node.first_worker or node.id for node in connected.values()}
        here = {name for name, machine in machines.items() if machine == machines[worker_id]}
        shards = [shard for shard in (await self._cluster.shards.list()).shards if here.isdisjoint(shard.in_sync)]
        return has_caught_up(worker_id, shards, connected, replicas)
