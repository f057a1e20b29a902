"""Serve the chat page. It is static, and calls /v1/threads with its user's token like any other front end."""

from __future__ import annotations

from pathlib import Path

from aiohttp import web

from coordinator.apps.common.web.assets import Assets
from coordinator.apps.threads import model
from coordinator.apps.threads.controls import STOP_PATTERN
from coordinator.apps.threads.links import offered_tasks
from coordinator.common.model.errors import Forbidden
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.routes import TaskRoutes

_POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self'",
    "connect-src 'self'",
    # An attachment needs the token, so the script fetches it and shows it as a blob.
    "img-src 'self' blob:",
    "media-src blob:",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
    "require-trusted-types-for 'script'",
    "trusted-types lit-html dompurify",
)
_HEADERS = {
    "Content-Security-Policy": "; ".join(_POLICY),
    "Referrer-Policy": "no-referrer",
    # Looking up the host of a link that nobody has clicked would leak whatever a model has put into its name.
    "X-DNS-Prefetch-Control": "off",
}


class ChatPageRoutes:
    """Serves the chat page's files and session details. Its URLs are relative, so it works below a proxy's prefix."""

    def __init__(self, tasks: TaskRoutes) -> None:
        self._tasks = tasks
        self._assets = Assets(Path(__file__).with_name("static"))

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [
            web.get("/chat", self._send_file),
            web.get("/chat/", self._redirect),
            web.get("/chat/static/{name:.+}", self._send_file),
            web.get("/chat/session", self._describe_session),
        ]

    async def _send_file(self, request: web.Request) -> web.Response:
        response = await self._assets.respond(request, request.match_info.get("name", "index.html"))
        response.headers.update(_HEADERS)
        return response

    async def _redirect(self, request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": "../chat"})

    async def _describe_session(self, request: web.Request) -> web.Response:
        token, router = await self._tasks.authorize(request, "SubmitTasks")
        if not token.scope.user:
            raise Forbidden("the chat page needs the token of one user; make a link with `clusterctl threads link`")
        catalog = await router.catalog.get()
        delivered = [each.traits.delivers_thread for each in catalog.tasks.values() if each.traits.delivers_thread]
        session = {
            "user": token.scope.user,
            "tasks": offered_tasks(catalog, token.scope),
            "channel_threads": [*delivered, model.PHONE_THREAD],
            "message_bytes_max": model.MESSAGE_BYTES_MAX,
            "attachments_max": model.ATTACHMENTS_MAX,
            "attachment_bytes_max": model.ATTACHMENT_BYTES_MAX,
            "stop_pattern": STOP_PATTERN,
        }
        return json_response(session)
