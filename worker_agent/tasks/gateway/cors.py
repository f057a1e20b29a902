"""Let pages from the listed origins call the gateway (CORS). Callers send tokens, so cookies are never allowed."""

from __future__ import annotations

from collections.abc import Collection

from aiohttp import web
from aiohttp.typedefs import Handler

from coordinator.common.model.errors import Forbidden

_PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": "Authorization, Cache-Control, Content-Type, Idempotency-Key, Last-Event-ID, "
    "traceparent, tracestate, baggage",
    "Access-Control-Max-Age": "7200",
}
_EXPOSED = "Location, Retry-After, WWW-Authenticate, X-Instance-Id"


def allow_origins(application: web.Application, origins: Collection[str]) -> None:
    """Answer preflight requests, and mark every response to a listed origin, including errors and event streams."""

    @web.middleware
    async def answer_preflight(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method != "OPTIONS" or "Origin" not in request.headers:
            return await handler(request)
        if (origin := request.headers["Origin"]) not in origins:
            raise Forbidden(f"origin {origin[:100]!r} is not allowed; add it to worker.gateway_origins")
        return web.Response(status=204, headers=_PREFLIGHT)

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        response.headers["Vary"] = "Origin"
        if (origin := request.headers.get("Origin", "")) in origins:
            response.headers.update({"Access-Control-Allow-Origin": origin, "Access-Control-Expose-Headers": _EXPOSED})

    application.middlewares.append(answer_preflight)
    application.on_response_prepare.append(add_headers)
