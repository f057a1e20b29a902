"""Open a worker's HTTP ports: the gateway, and beside shards also the critical entrance.

A worker with shards serves its gateway from a process of its own (process/), and the critical entrance itself. A
stateless instance has no owners to protect, and serves its gateway itself. So does any worker outside Linux, where
we set no priorities.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.client import AsyncClusterClient
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.sockets import listen
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.load.loops import LoopUse
from worker_agent.tasks.executor.executor import Executor
from worker_agent.tasks.gateway.process.protocol import Listen, WorkerView
from worker_agent.tasks.gateway.process.supervisor import UPDATE_INTERVAL_S, GatewaySupervisor
from worker_agent.tasks.gateway.server import LINGER_S, Gateway
from worker_agent.tasks.gateway.webhook_host import ExecutorWebhooks
from worker_agent.tasks.load.unserved import Unserved

GATEWAY_STATUS_VERSION = 3
"""The cluster version from which heartbeats describe the gateway's process."""

_log = logging.getLogger(__name__)


class HttpPorts:
    """A worker's gateway and critical entrance. Call `bind` and `start` in order."""

    def __init__(
        self,
        context: WorkerContext,
        client: AsyncClusterClient,
        *,
        tokens: TokenVerifier,
        executor: Executor,
        unserved: Unserved,
    ) -> None:
        self._context = context
        self._client = client
        self._tokens = tokens
        self._executor = executor
        self._unserved = unserved
        self._sockets: dict[str, list[socket.socket]] = {}
        self._supervisor: GatewaySupervisor | None = None
        self._serving: list[Gateway | GatewaySupervisor] = []
        self.addresses: dict[str, str] = {}
        """The advertised addresses of "gateway" and "critical", if the worker has them."""

    async def bind(self, stack: AsyncExitStack) -> None:
        """Take the ports, and start the gateway's process. Connections are refused until `start`.

        Raises CoordinatorError or OSError.
        """
        context = self._context
        for kind in ("gateway", "critical"):
            if kind in context.endpoints:
                await self._bind(stack, kind)
        if sys.platform == "linux" and not context.settings.stateless:
            self._supervisor = GatewaySupervisor(
                self._sockets["gateway"],
                is_shared=context.share is not None,
                accept_link=context.links.accept_child,
                tokens=self._tokens,
                unserved=self._unserved,
                close_timeout_s=LINGER_S + 2 * context.settings.stop_grace_s,
            )
            stack.push_async_callback(self._supervisor.close)
            await self._supervisor.spawn()

    async def _bind(self, stack: AsyncExitStack, kind: str) -> None:
        endpoint = self._context.endpoints[kind]
        share = self._context.share
        inherited = []
        if share:
            inherited = share.gateway_descriptors if kind == "gateway" else share.critical_descriptors
        host, port = split_address(endpoint.bind)
        try:
            sockets = [socket.socket(fileno=each) for each in inherited] or await listen(host, port)
        except OSError as error:
            raise CoordinatorError(
                f"{kind} address {endpoint.bind} cannot be used ({error.strerror or error}); "
                f"free the port or configure another {kind}_address or {kind}_bind"
            ) from None
        self._sockets[kind] = [stack.enter_context(each) for each in sockets]
        _, bound_port, *_ = sockets[0].getsockname()
        self.addresses[kind] = endpoint.advertised(join_address(host, bound_port))

    async def start(self, stack: AsyncExitStack, *, health: Callable[[], str]) -> None:
        """Serve the ports, once the app is loaded and the worker's own services listen. Raises CoordinatorError."""
        context = self._context
        supervisor = self._supervisor
        webhooks = ExecutorWebhooks(self._executor, on_change=supervisor.note_change if supervisor else lambda: None)
        stack.push_async_callback(self.close)
        if supervisor:
            view = partial(self._view, webhooks, health)
            context.masters.digests.on_change = supervisor.note_change
            await supervisor.start(webhooks, listen=lambda: self._listen_command(view()), view=view)
            self._serving.append(supervisor)
        for kind, sockets in self._sockets.items():
            if kind == "critical" or not supervisor:
                gateway = self._create_gateway(webhooks, health, is_critical=kind == "critical")
                await gateway.start(sockets)
                self._serving.append(gateway)
        _log.info("HTTP gateway listening on %s", self.addresses["gateway"])

    def _create_gateway(self, webhooks: ExecutorWebhooks, health: Callable[[], str], *, is_critical: bool) -> Gateway:
        context = self._context
        return Gateway(
            context.settings,
            self._client,
            self._tokens,
            webhooks,
            credentials=context.credentials,
            clock=context.cluster_clock,
            health=health,
            sign_in=context.config.sign_in,
            unserved=self._unserved,
            cluster_version=context.cluster_version,
            is_critical=is_critical,
        )

    def _listen_command(self, view: WorkerView) -> Listen:
        context = self._context
        files = context.credentials.paths if context.credentials else None
        return Listen(
            settings=context.settings,
            sign_in=context.config.sign_in,
            certificate_files=(str(files.ca), str(files.certificate), str(files.key)) if files else None,
            grpc_address=context.links.own_address,
            link_methods=list(context.links.methods),
            is_shared=context.share is not None,
            tokens=self._tokens.table.SerializeToString(),
            view=view,
        )

    def _view(self, webhooks: ExecutorWebhooks, health: Callable[[], str]) -> WorkerView:
        context = self._context
        digests, grant_due_s = context.masters.digests.current()
        return WorkerView(
            health=health(),
            has_app=webhooks.has_app,
            webhook_paths=webhooks.paths,
            cluster_version=context.cluster_version(),
            clock_offset_ms=context.cluster_clock.wall_ms() - 1000 * context.clock.monotonic(),
            masters=list(context.masters.addresses),
            digests=digests,
            grant_due_s=grant_due_s + UPDATE_INTERVAL_S,  # The next grant reaches it with the next update.
            certificate_generation=context.credentials.generation() if context.credentials else 0,
            link_slowdown=context.links.slowdown(),
            log_level=logging.getLevelName(logging.getLogger().level).lower(),
        )

    @property
    def loop_use(self) -> LoopUse | None:
        """How busy the gateway's own process is, if one serves."""
        return self._supervisor.loop_use if self._supervisor else None

    def fill_metrics(self, metrics: NodeMetrics) -> None:
        """Describe the gateway's own process, if there is one."""
        if self._supervisor and self._context.cluster_version() >= GATEWAY_STATUS_VERSION:
            metrics.gateway.CopyFrom(self._supervisor.status)

    async def leave(self) -> None:
        """Fail the health checks, and let proxies move away."""
        await asyncio.gather(*(each.leave() for each in self._serving))

    async def close(self) -> None:
        """Stop listening, and give open requests `stop_grace_s` to finish. Idempotent."""
        await asyncio.gather(*(each.close() for each in self._serving))
