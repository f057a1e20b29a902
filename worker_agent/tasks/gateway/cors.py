"""Let pages from the listed origins call the gateway (CORS). Callers send tokens, so cookies are never allowed."""

from __future__ import annotations

import re
from collections.abc import Collection

from aiohttp import web
from aiohttp.typedefs import Handler

from coordinator.common.model.errors import Forbidden

_PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, POST, PUT, PATCH, DELETE",
    "Access-Control-Max-Age": "7200",
}
_ALLOWED = (
    "Authorization, Cache-Control, Content-Type, Idempotency-Key, Last-Event-ID, traceparent, tracestate, baggage, "
    "Mcp-Method, Mcp-Name, Mcp-Protocol-Version, Mcp-Session-Id, X-Critical, X-Thread-Id"
)
_EXPOSED = (
    "Location, Mcp-Session-Id, Retry-After, WWW-Authenticate, X-Ignored-Parameters, X-Instance-Id, X-Request-Id, "
    "X-Should-Retry, X-Thread-Position"
)


def check_origin(request: web.Request, origins: Collection[str]) -> None:
    """Raise Forbidden if a request comes from a page whose origin is not listed."""
    origin = request.headers.get("Origin")
    if origin is not None and origin not in origins:
        raise Forbidden(f"origin {origin[:100]!r} is not allowed; add it to worker.gateway_origins")


def allow_origins(application: web.Application, origins: Collection[str]) -> None:
    """Answer preflight requests, and mark every response to a listed origin, including errors and event streams."""

    @web.middleware
    async def answer_preflight(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method != "OPTIONS" or "Origin" not in request.headers:
            return await handler(request)
        check_origin(request, origins)
        # The OpenAI clients describe themselves in headers that vary by version.
        asked = re.findall("x-stainless-[a-z-]+", request.headers.get("Access-Control-Request-Headers", "").lower())
        allowed = ", ".join([_ALLOWED, *asked])
        return web.Response(status=204, headers=_PREFLIGHT | {"Access-Control-Allow-Headers": allowed})

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        response.headers["Vary"] = "Origin"
        origin = request.headers.get("Origin", "")
        if origin in origins:
            response.headers.update({"Access-Control-Allow-Origin": origin, "Access-Control-Expose-Headers": _EXPOSED})

    application.middlewares.append(answer_preflight)
    application.on_response_prepare.append(add_headers)
