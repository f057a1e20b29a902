"""A cluster with default settings, in which every worker runs the app and a gateway."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Literal

from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.ports import free_ports

Role = Literal["stateless", "owner"]
ROLES: tuple[Role, ...] = ("stateless", "owner")
STATEFUL = 3
WORKERS = 5
READY_TIMEOUT_S = 180.0
POLL_S = 0.2


def configure(config: ClusterConfig) -> ClusterConfig:
    """Give each worker the app and a gateway whose port survives restarts. The first `STATEFUL` hold the shards."""
    app, ports = "tools.benchmarks.resume.app:app", free_ports(len(config.workers))
    workers = (
        replace(each, app=app, stateless=index >= STATEFUL, gateway_address=f"127.0.0.1:{port}")
        for index, (each, port) in enumerate(zip(config.workers, ports, strict=True))
    )
    return replace(config, workers=tuple(workers))


@dataclass(frozen=True, slots=True)
class Fleet:
    """The processes, and a client."""

    cluster: LocalCluster
    client: AsyncClusterClient

    async def find(self, role: Role) -> str:
        """Return a worker that has the role now."""
        if role == "stateless":
            return self.cluster.worker_ids[-1]
        return (await self.client.shards.locate(["any user"])).locations[0].primary

    async def new_users(self, count: int, worker_id: str) -> list[str]:
        """Return users that have no state yet. The worker owns them, unless it has no shards."""
        located = (await self.client.shards.locate([uuid.uuid4().hex for _ in range(20 * count)])).locations
        return [each.key for each in sorted(located, key=lambda each: each.primary != worker_id)[:count]]

    async def recover(self) -> None:
        """Start the stopped workers, and wait until all take tasks and no shard is moving or short of a replica."""
        self.cluster.start()
        async with asyncio.timeout(READY_TIMEOUT_S):
            while True:
                self.cluster.raise_if_dead()
                await asyncio.sleep(POLL_S)
                with suppress(CoordinatorError):
                    if await self._is_whole():
                        return

    async def _is_whole(self) -> bool:
        status, pools = await self.client.status(), (await self.client.task_router.stats()).pools
        ready = [sum(bool(each.slots and not each.excluded_reason) for each in stats.instances) for stats in pools]
        is_moving = status.shards_unavailable or status.shards_short_of_replicas or status.moves
        is_healthy = all(each.metrics.health == "healthy" for each in (await self.client.nodes.list()).nodes)
        return set(ready) == {len(self.cluster.worker_ids)} and is_healthy and not is_moving


@asynccontextmanager
async def started(cluster: LocalCluster) -> AsyncIterator[Fleet]:
    """Start a cluster that `configure` has set up."""
    cluster.start(cluster.master_ids)
    await asyncio.to_thread(cluster.wait_leader, READY_TIMEOUT_S)
    addresses = [master.grpc_address for master in cluster.config.masters]
    async with AsyncClusterClient(addresses, credentials=cluster.credentials()) as client:
        await (fleet := Fleet(cluster, client)).recover()
        yield fleet
