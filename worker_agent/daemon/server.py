"""The worker's gRPC server and its peer port: user state, tasks, replication, health checks and reflection.

The server binds its port exclusively, authorizes callers by the role in their certificate, and counts open calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import grpc
from grpc import aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from coordinator.api.v1 import (
    access_pb2_grpc,
    launch_pb2,
    launch_pb2_grpc,
    link_pb2,
    link_pb2_grpc,
    replication_pb2_grpc,
    state_pb2,
    state_pb2_grpc,
)
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.channels import server_options
from coordinator.common.runtime.grpc.errors import ErrorInterceptor
from coordinator.common.runtime.grpc.handlers import Continuation, generic_handlers_only, placeholder, wrap_handler
from coordinator.common.tls.credentials import add_port
from coordinator.features.auth.access.guard import SERVICE_NAME
from worker_agent.base.link.server import LinkServer
from worker_agent.cluster.assembly import ClusterParts
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.task_layer import TaskLayerParts
from worker_agent.daemon.link_methods import LINK_METHODS

STOP_GRACE_S = 1.0
"""Grace period for in-flight calls at shutdown."""


class WorkerServer:
    """Serves the parts' gRPC services. Without credentials it has no TLS or authorization."""

    def __init__(self, context: WorkerContext, cluster: ClusterParts, tasks: TaskLayerParts) -> None:
        guard = cluster.guard
        self._address = context.endpoints["grpc"].bind
        self._peer = context.endpoints.get("peer")
        self._credentials = context.credentials
        self._calls = OpenCalls()
        self._health = health.aio.HealthServicer()
        interceptors = (ErrorInterceptor(), guard.interceptor, self._calls)
        self._server = aio.server(interceptors=interceptors, options=server_options())
        self.links = LinkServer(context.credentials, context.relays.Relay)
        self._services: list[grpc.GenericRpcHandler] = []
        self._authorization = guard.interceptor
        registrar = generic_handlers_only(self._server, self._services)
        data = cluster.data
        state = data.state if data else placeholder(state_pb2_grpc.StateServiceServicer)
        replication = data.replication if data else placeholder(replication_pb2_grpc.ReplicationServiceServicer)
        launches = data.launch_service if data else placeholder(launch_pb2_grpc.LaunchServiceServicer)
        state_pb2_grpc.add_StateServiceServicer_to_server(state, registrar)
        replication_pb2_grpc.add_ReplicationServiceServicer_to_server(
            replication, generic_handlers_only(None, self._services)
        )
        link_pb2_grpc.add_LinkServiceServicer_to_server(self.links, registrar)
        launch_pb2_grpc.add_LaunchServiceServicer_to_server(launches, registrar)
        names = tasks.add_services(registrar)
        access_pb2_grpc.add_DaemonAccessServiceServicer_to_server(guard, registrar)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        for file in (state_pb2.DESCRIPTOR, link_pb2.DESCRIPTOR, launch_pb2.DESCRIPTOR):
            names += [service.full_name for service in file.services_by_name.values()]
        reflection.enable_server_reflection(
            (*names, SERVICE_NAME, health.SERVICE_NAME, reflection.SERVICE_NAME), self._server
        )

    @property
    def open_calls(self) -> int:
        """The number of open calls and streams."""
        return self._calls.count + len(self.links.calls)

    async def start(self) -> str:
        """Start listening, also on the peer port if there is one, and return the bound gRPC address.

        Raises InvalidRequest if the address is malformed, and CoordinatorError if it cannot be bound.
        """
        host, port = split_address(self._address)
        bound_port = add_port(self._server, join_address(host, port), self._credentials)
        if bound_port == 0:
            await self.stop()
            raise CoordinatorError(
                f"gRPC address {self._address} cannot be used; "
                "free the port or configure another grpc_address or grpc_bind"
            )
        await self.links.add(LINK_METHODS, self._services, self._authorization)
        if self._peer:
            await self.links.start(self._peer)
        await self._server.start()
        await self._health.set("", health_pb2.HealthCheckResponse.SERVING)
        return join_address(host, bound_port)

    async def mark_not_serving(self) -> None:
        """Report NOT_SERVING to all further health checks."""
        await self._health.enter_graceful_shutdown()

    async def stop(self) -> None:
        """Stop listening, and cancel the calls that outlast the grace period."""
        await asyncio.gather(self._server.stop(STOP_GRACE_S), self.links.stop(STOP_GRACE_S))


class OpenCalls(aio.ServerInterceptor):
    """An interceptor that counts open calls and streams."""

    def __init__(self) -> None:
        self.count = 0

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        handler = await continuation(handler_call_details)
        return None if handler is None else wrap_handler(handler, self._coroutine, self._generator)

    def _coroutine(self, behaviour: Any) -> Any:
        async def call(request: Any, context: Any) -> Any:
            self.count += 1
            try:
                return await behaviour(request, context)
            finally:
                self.count -= 1

        return call

    def _generator(self, behaviour: Any) -> Any:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            self.count += 1
            try:
                async with aclosing(behaviour(request, context)) as responses:
                    async for response in responses:
                        yield response
            finally:
                self.count -= 1

        return call
