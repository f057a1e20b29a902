"""Register the worker with service discovery, so that the masters find it in Consul and admit it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from coordinator.api.v1.types_pb2 import Node
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.discovery.interface import Discovery, LayerCheck, Registration
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.ticks import next_tick
from worker_agent.cluster.replication.interface import ReplicaRole
from worker_agent.cluster.session.assignments import AssignmentTracker

REFRESH_INTERVAL_S = 5.0


class Registrar:
    """Keeps a worker registered, with its addresses and the numbers of its shards and jobs."""

    def __init__(self, config: ClusterConfig, discovery: Discovery, node: Node, assignments: AssignmentTracker) -> None:
        self._config = config
        self._discovery = discovery
        self._node = node
        self._assignments = assignments

    async def register(self, stack: AsyncExitStack, *, health_path: str, checks: tuple[LayerCheck, ...]) -> None:
        """Register until `stack` closes. The node must have its addresses.

        Args:
            health_path: The HTTP path that tells whether the worker is a member.
            checks: The health checks of its app.
        """
        await self._discovery.start()
        stack.push_async_callback(self._discovery.stop)
        describe = partial(self._describe, health_path, checks)
        await self._discovery.register(describe())
        run_in_background(stack, self._refresh(describe))

    async def _refresh(self, describe: Callable[[], Registration]) -> None:
        """Keep the shard and job counts in Consul up to date."""
        registered = describe()
        while self._discovery.consul_state is not None:
            await next_tick(REFRESH_INTERVAL_S)
            current = describe()
            if current != registered:
                await self._discovery.register(current)
                registered = current

    def _describe(self, health_path: str, checks: tuple[LayerCheck, ...]) -> Registration:
        node = self._node
        held = self._assignments.views
        meta = {
            "cluster": self._config.name,
            "grpc_address": node.grpc_address,
            "http_address": node.http_address,
            "jobs": str(len(self._assignments.jobs_owned)),
            "primaries": str(sum(shard.role is ReplicaRole.PRIMARY for shard in held)),
            "shards": str(len(held)),
            "version": node.version,
            "weight": f"{node.weight:g}",
            "zone": node.zone,
        }
        return Registration(
            service=self._config.discovery.consul.worker_service,
            id=node.id,
            grpc_address=node.grpc_address,
            http_address=node.http_address,
            tags=(node.zone,) if node.zone else (),
            meta=tuple(sorted(meta.items())),
            health_path=health_path,
            layers=checks,
        )
