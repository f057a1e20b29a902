"""The gateway's listener, health endpoint and graceful shutdown.

A draining or stopping gateway never refuses a request. It fails /health, so that proxies choose other instances, and
closes each connection after its response, so that none is reused just as the process exits.
"""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
from collections.abc import Callable, Sequence

from aiohttp import web

from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.client import AsyncClusterClient
from coordinator.common.config.addresses import join_address
from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model import Clock
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.runtime.http.listener import PUBLIC_PORT, HttpListener, identity_of
from coordinator.common.runtime.http.server import STOP_TIMEOUT_S
from coordinator.common.tls import audit
from coordinator.common.tls.credentials import Credentials
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.fleet.tasks.edge.model import ANONYMOUS_HEADER, INSTANCE_HEADER, USER_HEADER
from worker_agent.tasks.gateway.chat_page.routes import ChatPageRoutes
from worker_agent.tasks.gateway.completions import ChatRoutes
from worker_agent.tasks.gateway.connections import ConnectionRoutes
from worker_agent.tasks.gateway.cors import allow_origins
from worker_agent.tasks.gateway.critical import CriticalRouter
from worker_agent.tasks.gateway.discovery import announce_issuer
from worker_agent.tasks.gateway.front_ends.routes import FrontEndRoutes
from worker_agent.tasks.gateway.mcp.routes import McpRoutes
from worker_agent.tasks.gateway.named_blobs import BlobRoutes
from worker_agent.tasks.gateway.questions import QuestionRoutes
from worker_agent.tasks.gateway.responses import UNSERVED, json_response, report_errors
from worker_agent.tasks.gateway.routes import TaskRoutes
from worker_agent.tasks.gateway.schedules import ScheduleRoutes
from worker_agent.tasks.gateway.secrets import secret_routes
from worker_agent.tasks.gateway.threads import ThreadRoutes
from worker_agent.tasks.gateway.usage import count_usage
from worker_agent.tasks.gateway.watched import serve_watched
from worker_agent.tasks.gateway.webhooks import WebhookHost, WebhookRoutes
from worker_agent.tasks.load.unserved import Unserved

LINGER_S = 3.0
"""How long a stopping gateway keeps listening. The rendered proxy configurations need up to two 1 s probes to react."""
PROBED_WITHIN_S = 30.0
"""A stopping gateway waits `LINGER_S` only if /health was requested this recently. Otherwise it has no proxy."""
USER_NUMBERS = 2_000_000_000
"""HAProxy stores 32 bits."""


class Gateway:
    """One port of the HTTP API.

    Args:
        health: Returns the worker's verdict: "healthy", "degraded" or "unhealthy".
        is_critical: This is the critical entrance, which starts only tasks of the class P0.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        cluster: AsyncClusterClient,
        verifier: TokenVerifier,
        webhook_host: WebhookHost,
        *,
        credentials: Credentials | None,
        clock: Clock,
        health: Callable[[], str],
        sign_in: SignInSettings,
        unserved: Unserved,
        cluster_version: Callable[[], int],
        is_critical: bool = False,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._health = health
        self._catalog = cluster.task_router.catalog
        self._tls = _tls_context(credentials) if settings.gateway_tls else None
        router = CriticalRouter(cluster.task_router) if is_critical else cluster.task_router
        self._routes = TaskRoutes(router, verifier, webhook_host.paths, cluster_version)
        self._is_stopping = False
        self._probed_at_s = -math.inf
        # Bodies are streamed, so this limits only what is buffered.
        application = web.Application(middlewares=[report_errors], client_max_size=PAYLOAD_INLINE_BYTES_MAX)
        application[UNSERVED] = unserved
        serve_watched(application, clock)
        count_usage(application)
        application.add_routes([web.get("/health", self._handle_health), *self._routes.table()])
        application.add_routes(ScheduleRoutes(self._routes, cluster.schedules).table())
        application.add_routes(QuestionRoutes(self._routes).table())
        application.add_routes(BlobRoutes(self._routes).table())
        threads = ThreadRoutes(self._routes)
        application.add_routes([*threads.table(), *FrontEndRoutes(self._routes, threads).table()])
        application.add_routes(secret_routes(threads))
        application.add_routes(ConnectionRoutes(router, self._routes).table())
        application.add_routes(ChatRoutes(self._routes, clock).table())
        application.add_routes(ChatPageRoutes(self._routes).table())
        application.add_routes(McpRoutes(self._routes, settings.gateway_origins).table())
        application.on_response_prepare.append(self._add_headers)
        allow_origins(application, settings.gateway_origins)
        if sign_in.issuer:
            announce_issuer(application, sign_in)
        webhooks = WebhookRoutes(webhook_host, router=router, tasks=self._routes)
        application.middlewares.append(webhooks.route)
        self._calls = webhooks.calls
        self.router = application.router
        """The table of routes, apart from the app's webhooks."""
        stop_timeout_s = settings.stop_grace_s + STOP_TIMEOUT_S
        self.listener = HttpListener(application, PUBLIC_PORT, audit.refused, stop_timeout_s, self._tls)

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Serve bound sockets. Raises CoordinatorError if another process listens at their address."""
        host, port, *_ = sockets[0].getsockname()
        try:
            await self.listener.serve(sockets)
        except OSError as error:
            raise CoordinatorError(
                f"cannot listen at {join_address(host, port)} ({error.strerror}); free the port"
            ) from None

    async def leave(self) -> None:
        """Fail the health check, and let proxies move away."""
        self._is_stopping = True
        if self._clock.monotonic() - self._probed_at_s < PROBED_WITHIN_S:
            await asyncio.sleep(LINGER_S)

    async def close(self) -> None:
        """Stop listening, and give open requests `stop_grace_s` to finish. Idempotent."""
        self._calls.hand_over()
        release = asyncio.get_running_loop().call_later(self._settings.stop_grace_s, self._routes.release_waiters)
        await self.listener.close()
        release.cancel()

    @property
    def _is_leaving(self) -> bool:
        if self._is_stopping:
            return True
        instances = self._catalog.current.instances
        own = instances.get(self._settings.id)
        if own is None or not own.is_draining:
            return False
        # The workers of a machine share the port, and a proxy takes the answer of any for that of all.
        at_port = [each for each in instances.values() if each.is_alive and each.gateway_address == own.gateway_address]
        return all(each.is_draining for each in at_port)

    async def _handle_health(self, request: web.Request) -> web.Response:
        # This port may be public, so the reasons are only on the worker's own HTTP port.
        self._probed_at_s = self._clock.monotonic()
        status = "draining" if self._is_leaving else self._health()
        body = {"status": status, "instance_id": self._settings.id}
        return json_response(body, 200 if status in ("healthy", "degraded") else 503)

    async def _add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        response.headers.setdefault("Cache-Control", "no-store")
        response.headers[INSTANCE_HEADER] = self._settings.id
        identity = identity_of(request)
        if identity is None:
            response.headers[ANONYMOUS_HEADER] = "true"
        elif identity.is_end_user:
            # Python's hash has a random key, so nobody can choose a name that has another user's number.
            response.headers[USER_HEADER] = str(2 + hash(identity.caller) % USER_NUMBERS)
        if self._is_leaving and not isinstance(response, web.WebSocketResponse):
            response.force_close()
            response.headers["Connection"] = "close"


def _tls_context(credentials: Credentials | None) -> ssl.SSLContext:
    if credentials is None:
        raise ConfigError(['gateway_tls needs the worker\'s certificate; set security.mode = "mtls"'])
    context = credentials.server_context()
    context.verify_mode = ssl.CERT_NONE  # Callers authenticate with tokens.
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Windows 10 has no TLS 1.3.
    # Runs in every handshake, and swaps only the certificate, so that a renewed one takes effect.
    context.sni_callback = lambda connection, *_: setattr(connection, "context", credentials.loaded.server_context)
    return context
