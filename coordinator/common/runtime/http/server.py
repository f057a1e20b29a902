"""The HTTP server for a daemon's `/health` and `/metrics`.

It runs on the daemon's event loop and exposes no secrets. It is read-only except for the POST handlers that the daemon
adds, which must authenticate each request. An address without a host binds to loopback.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from coordinator.common.model.clock import TIME_HEADER
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.http.connection import ANONYMOUS_BODY_BYTES_MAX
from coordinator.common.runtime.http.listener import PRIVATE_PORT, HttpListener, OnRefusal
from coordinator.common.runtime.shielding import shield

METRICS_TIME_SHARE = 0.1
METRICS_PAUSE_S_MAX = 3.0
"""Well below the 10 s that Prometheus waits."""
STOP_TIMEOUT_S = 1.0
"""How long requests in flight may take when the daemon stops."""

_log = logging.getLogger(__name__)

Health = Callable[[], tuple[int, Mapping[str, Any]]]
"""Returns the HTTP status and JSON body for `/health`."""


class HttpServer:
    """Serves `/health` and `/metrics` at `address` ("host:port"; port 0 picks a free one).

    Each entry of `parts` is served at `/health/NAME`. Each entry of `posts` maps a request's body and source address
    to a response body. The text of `expositions` is appended to `/metrics`.
    """

    def __init__(
        self,
        address: str,
        health: Health,
        registry: CollectorRegistry,
        parts: Mapping[str, Health] | None = None,
        posts: Mapping[str, Callable[[bytes, str], Awaitable[bytes]]] | None = None,
        expositions: Sequence[Callable[[], Awaitable[str]]] = (),
        on_refusal: OnRefusal = lambda *_: None,
    ) -> None:
        self._address = address
        self._health = {"/health": health} | {f"/health/{name}": part for name, part in (parts or {}).items()}
        self._id = secrets.token_hex(8)
        self._posts = posts or {}
        self._registry = registry
        self._expositions = expositions
        self._on_refusal = on_refusal
        self._listener: HttpListener | None = None
        self._next_metrics: asyncio.Task[bytes] | None = None
        self._rendering = asyncio.Lock()
        self._render_at_s = 0.0

    async def start(self) -> str:
        """Start listening and return the bound address.

        Raises:
            InvalidRequest: The address is malformed.
            CoordinatorError: The address cannot be bound.
        """
        application = web.Application(client_max_size=ANONYMOUS_BODY_BYTES_MAX)
        for path in self._posts:
            application.router.add_post(path, self._handle_post)
        for path in self._health:
            application.router.add_get(path, self._handle_health)
        application.router.add_get("/metrics", self._handle_metrics)
        listener = HttpListener(application, PRIVATE_PORT, self._on_refusal, STOP_TIMEOUT_S)
        try:
            bound = await listener.start(self._address)
        except OSError as error:
            raise CoordinatorError(
                f"HTTP address {self._address} cannot be used ({error.strerror or error}); "
                f"free the port or configure another http_address or http_bind"
            ) from None
        self._listener = listener
        return bound

    async def stop(self) -> None:
        """Stop listening and close all connections. Does nothing if the server is not running."""
        listener, self._listener = self._listener, None
        if listener is not None:
            await listener.close()
        if self._next_metrics is not None:
            self._next_metrics.cancel()
            self._next_metrics = None

    def exclusive_path(self, health_path: str) -> str:
        """Return a form of a health path that fails at any other server, such as a later one at the same address."""
        return f"{health_path}?server={self._id}"

    async def _handle_health(self, request: web.Request) -> web.Response:
        if request.query.get("server", self._id) != self._id:
            return web.Response(status=410, text="this check is for an earlier process at this address")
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
        if request.content_length is None:
            return web.Response(status=411, text="the request has no Content-Length; send one")
        try:
            return web.Response(body=await self._posts[request.path](await request.read(), request.remote or ""))
        except ConnectionError, web.RequestPayloadError:
            return web.Response(status=400)
        except CoordinatorError as error:
            may_retry = not error.DEFINITE or error.GRPC_STATUS in (
                "UNAVAILABLE",
                "RESOURCE_EXHAUSTED",
                "DEADLINE_EXCEEDED",
            )
            return web.Response(status=503 if may_retry else 403, text=str(error))

    async def _handle_metrics(self, request: web.Request) -> web.Response:
        self._next_metrics = self._next_metrics or asyncio.create_task(self._render_metrics(), name="render metrics")
        body = await shield(self._next_metrics)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _render_metrics(self) -> bytes:
        """Render once for all waiting callers, after a pause that keeps rendering within its share of the time."""
        async with self._rendering:
            await asyncio.sleep(self._render_at_s - time.monotonic())
            self._next_metrics, started_s = None, time.monotonic()
            try:
                own = generate_latest(self._registry)
                return own + "".join([await render() for render in self._expositions]).encode()
            finally:
                pause_s = (time.monotonic() - started_s) / METRICS_TIME_SHARE
                self._render_at_s = time.monotonic() + min(pause_s, METRICS_PAUSE_S_MAX)
