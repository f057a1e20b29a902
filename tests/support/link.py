"""A peer port in the test's own process."""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

from grpc import aio

from coordinator.api.v1.link_pb2_grpc import add_LinkServiceServicer_to_server
from coordinator.common.runtime.endpoints import WorkerPort
from coordinator.common.runtime.grpc.handlers import generic_handlers_only
from coordinator.common.tls.interceptor import AuthorizationInterceptor
from worker_agent.base.link.server import LinkServer


@asynccontextmanager
async def peer_port(
    add: Callable[[Any, Any], None], servicer: object, methods: Collection[str]
) -> AsyncIterator[tuple[str, LinkServer]]:
    """Serve some methods of a service without TLS. Yield the gRPC address by which workers know it, and the port."""
    server, links, services = aio.server(), LinkServer(None, AsyncMock()), list[Any]()
    add(servicer, generic_handlers_only(None, services))
    add_LinkServiceServicer_to_server(links, server)
    await links.add(methods, services, AuthorizationInterceptor(None, AsyncMock()))
    await links.start(WorkerPort("127.0.0.1:0", "127.0.0.1:0"))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield address, links
    finally:
        await links.stop(0)
        await server.stop(None)
