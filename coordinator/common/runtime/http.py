"""The HTTP server for a daemon's `/health` and `/metrics`.

It runs on the daemon's event loop and exposes no secrets. It is read-only except for the POST handlers that the daemon
adds, which must authenticate each request. An address without a host binds to loopback.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError

TIME_HEADER = "X-Time-Unix-Ms"
"""The wall clock in health responses. `Date` has only seconds, which is too coarse to compare clocks."""
BODY_BYTES_MAX = 1 << 14
STOP_TIMEOUT_S = 1.0
"""How long requests in flight may take when the daemon stops."""

_log = logging.getLogger(__name__)

Health = Callable[[], tuple[int, Mapping[str, Any]]]
"""Returns the HTTP status and JSON body for `/health`."""


class HttpServer:
    """Serves `/health` and `/metrics` at `address` ("host:port"; port 0 picks a free one).

    Each entry of `parts` is served at `/health/NAME`. Each entry of `posts` maps a request body to a response body.
    The text of `expositions` is appended to `/metrics`.
    """

    def __init__(
        self,
        address: str,
        health: Health,
        registry: CollectorRegistry,
        parts: Mapping[str, Health] | None = None,
        posts: Mapping[str, Callable[[bytes], Awaitable[bytes]]] | None = None,
        expositions: Sequence[Callable[[], Awaitable[str]]] = (),
    ) -> None:
        self._address = address
        self._health = {"/health": health} | {f"/health/{name}": part for name, part in (parts or {}).items()}
        self._posts = posts or {}
        self._registry = registry
        self._expositions = expositions
        self._runner: web.AppRunner | None = None

    async def start(self) -> str:
        """Start listening and return the bound address.

        Raises:
            InvalidRequest: The address is malformed.
            CoordinatorError: The address cannot be bound.
        """
        host, port = split_address(self._address)
        application = web.Application(client_max_size=BODY_BYTES_MAX)
        for path in self._posts:
            application.router.add_post(path, self._handle_post)
        for path in self._health:
            application.router.add_get(path, self._handle_health)
        application.router.add_get("/metrics", self._handle_metrics)
        runner = web.AppRunner(application, access_log=None, handle_signals=False, shutdown_timeout=STOP_TIMEOUT_S)
        await runner.setup()
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError as error:
            await runner.cleanup()
            raise CoordinatorError(
                f"HTTP address {self._address} cannot be used ({error.strerror or error}); "
                f"free the port or configure another http_address or http_bind"
            ) from None
        self._runner = runner
        bound_port = int(runner.addresses[0][1])
        return join_address(host, bound_port)

    async def stop(self) -> None:
        """Stop listening and close all connections. Does nothing if the server is not running."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    async def _handle_health(self, request: web.Request) -> web.Response:
        try:
            status, document = self._health[request.path]()
            body = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
        except Exception:
            # The endpoint is unauthenticated, so the reason only goes to the log.
            _log.exception("the health check failed")
            status, body = 500, '{"status":"unhealthy"}'
        headers = {TIME_HEADER: str(time.time_ns() // 1_000_000)}
        return web.Response(status=status, text=body, content_type="application/json", headers=headers)

    async def _handle_post(self, request: web.Request) -> web.Response:
        try:
            return web.Response(body=await self._posts[request.path](await request.read()))
        except (ConnectionError, web.RequestPayloadError):
            return web.Response(status=400)
        except CoordinatorError as error:
            may_retry = not error.DEFINITE or error.GRPC_STATUS in (
                "UNAVAILABLE",
                "RESOURCE_EXHAUSTED",
                "DEADLINE_EXCEEDED",
            )
            return web.Response(status=503 if may_retry else 403, text=str(error))

    async def _handle_metrics(self, request: web.Request) -> web.Response:
        body = generate_latest(self._registry) + "".join([await render() for render in self._expositions]).encode()
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
