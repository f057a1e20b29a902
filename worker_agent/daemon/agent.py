"""The worker daemon: starts its parts, and shuts them down in order.

The start begins in foundation.py. cluster/assembly.py and the task layer build the parts, server.py serves their
gRPC services, and monitoring.py reports on them.

Shutdown takes at most `step_grace_s`, twice `stop_grace_s` and a few seconds, even if no other node responds.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.discovery import Discovery, make_discovery
from coordinator.common.runtime.background import run_in_background
from worker_agent.cluster.assembly import ClusterParts
from worker_agent.cluster.session.interface import End
from worker_agent.daemon.foundation import Foundation
from worker_agent.daemon.monitoring import Monitoring
from worker_agent.daemon.release_check import find_release_problem
from worker_agent.daemon.server import WorkerServer

if TYPE_CHECKING:
    from worker_agent.cluster.data_parts import TaskHooks

HANDOFF_TIMEOUT_S = 1.0
"""How long shutdown waits for primaries to finish their in-flight writes."""

_log = logging.getLogger(__name__)


async def create_agent(
    foundation: Foundation, *, accepted_cluster_id: str = "", ready: asyncio.Event | None = None
) -> WorkerAgent:
    """Build a worker on a foundation that stays open until `run` has returned. Raises CoordinatorError or OSError.

    Args:
        ready: The event to use as `WorkerAgent.ready`, for a caller that already waits for it.
    """
    # Both import large libraries, which is best done while the app is still loading.
    discovery = make_discovery(foundation.context.config)
    hooks = await foundation.tasks.prepare()
    return WorkerAgent(
        foundation, discovery, hooks, accepted_cluster_id=accepted_cluster_id, ready=ready or asyncio.Event()
    )


class WorkerAgent:
    """A worker process. It runs until it is stopped or the masters permanently end its session."""

    def __init__(
        self,
        foundation: Foundation,
        discovery: Discovery,
        hooks: TaskHooks | None,
        *,
        accepted_cluster_id: str,
        ready: asyncio.Event,
    ) -> None:
        context = foundation.context
        self._foundation = foundation
        self._settings = context.settings
        self._step_grace_s = context.settings.step_grace_s
        self._stop_reason = ""
        self._release_problem = ""
        self._stopping = asyncio.Event()
        self.ready = ready
        """Set once the servers are listening and the session has started connecting."""

        self._cluster = ClusterParts(context, discovery, hooks, accepted_cluster_id=accepted_cluster_id)
        self._tasks = foundation.tasks.assemble(self._cluster)
        self._server = WorkerServer(context, self._cluster, self._tasks)
        self._monitoring = Monitoring(
            context,
            self._cluster,
            self._tasks.telemetry,
            client=foundation.client,
            server=self._server,
            is_stopping=self._stopping.is_set,
        )
        self._cluster.attach(
            self._tasks.shard_observer, metrics=self._monitoring.on_heartbeat, reporter=self._monitoring.reporter
        )

    async def run(self) -> End:
        """Run the worker, and return its exit status and reason.

        Raises CoordinatorError or OSError with a one-line message if startup fails.
        """
        session_ended = self._cluster.driver.ended
        async with AsyncExitStack() as stack:
            await self._start(stack)
            self._announce_ready()
            await self._wait_for_stop_or(session_ended)
            if not session_ended.done():
                await self._leave()
            self._stopping.set()
            end = await session_ended
            return End(1, self._release_problem) if self._release_problem else end

    async def _start(self, stack: AsyncExitStack) -> None:
        """Start the parts. When `stack` closes, it stops them in the reverse order."""
        await self._tasks.prepare_gateway(stack)

        # Learn who may call, while the app is still loading.
        await self._cluster.start_guard(stack)
        self._tasks.start_tokens(stack)
        await self._cluster.start_keys(stack)
        await self._foundation.tasks.wait_until_loaded()

        # Listen.
        grpc_bound = await self._start_services(stack)
        self._cluster.start_upkeep(stack)
        self._tasks.start_upkeep(stack)
        self._monitoring.start_speed_probes(stack)
        http = await self._monitoring.start_http(stack)
        await self._tasks.start_gateway(stack, health=self._monitoring.gateway_health)

        # Join the cluster, now that the addresses are known.
        await self._cluster.registrar.register(stack, health_path=http.health_path, checks=http.checks)
        self._monitoring.start_sampling(stack)
        await self._tasks.join_stop_barriers(stack)
        await self._cluster.start_session(stack)
        run_in_background(stack, self._stop_if_masters_are_too_old())

        # Take tasks.
        self._monitoring.start_health_checks(stack, grpc_bound=grpc_bound, http_bound=http.bound)
        self._tasks.start_executor(self._monitoring.sampler)

    async def _stop_if_masters_are_too_old(self) -> None:
        self._release_problem = await find_release_problem(self._foundation.context, self._cluster.driver)
        if self._release_problem:
            self.request_stop(self._release_problem, is_hurried=True)

    async def _leave(self) -> None:
        """Finish or hand over the work, and say Goodbye to the leader."""
        _log.info("stopping: %s", self._stop_reason)
        await self._server.mark_not_serving()
        cluster = self._cluster
        await asyncio.gather(cluster.drain(self._step_grace_s), self._tasks.drain(self._step_grace_s))
        # Stop the remaining runs before sending Goodbye, which allows the leader to restart them elsewhere.
        await asyncio.gather(cluster.stop_runs(), self._tasks.close_gateway(self._step_grace_s))
        if cluster.data:
            await cluster.data.shards.hand_off(HANDOFF_TIMEOUT_S)
        cluster.driver.stop(self._stop_reason)

    async def _start_services(self, stack: AsyncExitStack) -> str:
        """Open the gRPC and peer ports, and return the bound gRPC address."""
        grpc_bound = await self._server.start()
        self._cluster.advertise(grpc_bound, self._server.links)
        data = self._cluster.data
        if data is None:
            stack.push_async_callback(self._server.stop)
            return grpc_bound
        closing_order = (
            data.state.close,
            self._tasks.close_owners,
            data.shards.close,
            data.replication.close,
            self._server.stop,
            self._tasks.close_services,
            data.state.close,  # Again, because calls can be forwarded until the server has stopped.
        )
        for close in reversed(closing_order):
            stack.push_async_callback(close)
        return grpc_bound

    def _announce_ready(self) -> None:
        self.ready.set()
        addresses = self.grpc_address, self.http_address, self._server.links.address or "none"
        _log.info("worker %s ready: grpc=%s http=%s peer=%s", self._settings.id, *addresses)

    async def _wait_for_stop_or(self, session_ended: asyncio.Future[End]) -> None:
        stopping = asyncio.create_task(self._stopping.wait())
        awaited: set[asyncio.Future[Any]] = {stopping, session_ended}
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()

    @property
    def grpc_address(self) -> str:
        """The advertised gRPC address, with the bound port."""
        return self._cluster.node.grpc_address

    @property
    def http_address(self) -> str:
        """The advertised address of `/health` and `/metrics`, with the bound port."""
        return self._cluster.node.http_address

    def request_stop(self, reason: str, *, is_hurried: bool = False) -> None:
        """Request a graceful shutdown. A hurried one gives steps and runs at most `stop_grace_s`. Idempotent."""
        if not self._stopping.is_set():
            if is_hurried:
                self._step_grace_s = min(self._step_grace_s, self._settings.stop_grace_s)
            self._stop_reason = reason
            self._stopping.set()

    async def reload(self, config: ClusterConfig) -> None:
        """Load the certificate files and apply a new Consul token. Raises ConfigError."""
        await self.ready.wait()
        await self._cluster.guard.reload()
        self._cluster.discovery.reload(config)
