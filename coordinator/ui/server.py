"""The dashboard's HTTP server."""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

from aiohttp import web
from aiohttp.typedefs import Handler

from coordinator.apps.common.web.assets import Assets
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.client import AsyncClusterClient
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model import SystemClock
from coordinator.common.model.errors import CoordinatorError, IndefiniteError, TaskNotFound, Unauthenticated
from coordinator.common.runtime.http.listener import PUBLIC_PORT, HttpListener
from coordinator.common.runtime.http.server import STOP_TIMEOUT_S
from coordinator.common.tls import attribution, audit
from coordinator.ui.authority import client_for
from coordinator.ui.cache import ReadCache, is_outage
from coordinator.ui.navigation import unused_sections
from coordinator.ui.pages import (
    alerts,
    cron,
    events,
    latency,
    overview,
    questions,
    releases,
    residents,
    scaling,
    task,
    tasks,
    threads,
    users,
    worker,
    workers,
)
from coordinator.ui.rendering import create_environment, output_event
from coordinator.ui.routing import Action, Done, PageRoute, View
from coordinator.ui.security import HEADERS, LOOPBACK_HOSTS, SESSION_HEADER, STATUS, Sessions, check_source

SECTIONS = [overview, workers, worker, releases, tasks, task, residents, users, threads, questions]
SECTIONS += [latency, cron, scaling, alerts, events]
PAGES: list[PageRoute] = [page for section in SECTIONS for page in section.PAGES]
ACTIONS: list[Action] = [action for section in SECTIONS for action in getattr(section, "ACTIONS", ())]

_HTTP_STATUS = {
    "INVALID_ARGUMENT": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "FAILED_PRECONDITION": 409,
    "RESOURCE_EXHAUSTED": 429,
}
_LOCAL_PATH = re.compile(r"/([\w?]\S*)?")


@asynccontextmanager
async def serve(
    cluster: AsyncClusterClient, address: str, hosts: Sequence[str] = (), *, any_port: bool = False
) -> AsyncIterator[str]:
    """Serve the dashboard and yield its host:port. With `any_port`, a free port replaces one that is taken.

    Raises:
        CoordinatorError: The address cannot be used.
    """
    host, _ = split_address(address)
    verifier, cache = TokenVerifier(cluster.internal.sync_tokens, SystemClock()), ReadCache(SystemClock())
    dashboard = _Dashboard(cluster, cache, Sessions(verifier, cluster.tokens), [host, *hosts, *LOOPBACK_HOSTS])
    listener = HttpListener(dashboard.application(), PUBLIC_PORT, audit.refused, STOP_TIMEOUT_S)
    verifier.start_polling()
    try:
        try:
            bound = await listener.start(address)
        except OSError as error:
            if not any_port:
                raise CoordinatorError(f"cannot listen on {address}: {error.strerror}; change --listen") from None
            bound = await listener.start(join_address(host, 0))
        yield bound
    finally:
        await listener.close()
        await asyncio.gather(verifier.close(), cache.close())


class _Dashboard:
    def __init__(self, cluster: AsyncClusterClient, cache: ReadCache, sessions: Sessions, hosts: Sequence[str]) -> None:
        self._cluster = cluster
        self._cache = cache
        self._sessions = sessions
        self._hosts = {host.lower() for host in hosts}
        self._plotly = importlib.metadata.distribution("plotly")
        self._plotly_url = f"/vendor/plotly-{self._plotly.version}.js"
        self._templates = create_environment()
        self._templates.globals.update(plotly_url=self._plotly_url, actions={each.name: each for each in ACTIONS})

    def application(self) -> web.Application:
        application = web.Application(middlewares=[self._guard])
        application.on_response_prepare.append(_add_headers)
        application.add_routes(
            [
                web.get("/static/{name:.+}", Assets(Path(__file__).with_name("static")).respond),
                web.get(self._plotly_url, self._send_plotly),
                web.get("/login", self._show_login),
                web.post("/login", self._sign_in),
                web.post("/logout", self._sign_out),
                web.get("/tasks/{id}/output", self._stream_output),
                *(web.get(page.path, partial(self._show, page)) for page in PAGES),
                *(web.post(f"/actions/{action.name}", partial(self._act, action)) for action in ACTIONS),
            ]
        )
        return application

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        check_source(request, self._hosts)
        try:
            return await handler(request)
        except web.HTTPNotFound:
            code, message = 404, "there is no such page"
        except CoordinatorError as error:
            if isinstance(error, Unauthenticated) and request.method != "POST":
                raise web.HTTPSeeOther(f"/login?{urlencode({'next': request.raw_path})}") from None
            code, message = _HTTP_STATUS.get(error.grpc_status, 503), str(error)
            if isinstance(error, IndefiniteError):
                message += "; it may have been applied, so check before you try again"
        if request.method == "POST":
            return web.Response(status=code, text=message)
        return self._render("error.html", code, message=message)

    def _render(self, template: str, code: int = 200, /, **context: object) -> web.Response:
        body = self._templates.get_template(template).render(context).encode(errors="replace")
        return web.Response(status=code, body=body, content_type="text/html", charset="utf-8")

    async def _view(self, request: web.Request, method: str) -> View:
        user = await self._sessions.authorize(request, method)
        return View(self._cluster, self._cache, user, await _parameters(request), SystemClock().wall_ms())

    async def _show(self, page: PageRoute, request: web.Request) -> web.Response:
        if SESSION_HEADER not in request.headers:  # A navigation cannot send it. The script asks again.
            return self._render("loading.html")
        view = await self._view(request, page.method)
        context, critical, unused = await asyncio.gather(
            page.load(view), overview.critical_problems(view), unused_sections(view)
        )
        outages = [each for each in view.failures if each.error and is_outage(each.error)]
        refusals = dict.fromkeys(str(each.error) for each in view.failures if each not in outages)
        common = {"view": view, "path": request.path, "outages": outages, "refusals": refusals, "critical": critical}
        return self._render(page.template, unused_sections=unused, **(common | context))

    async def _act(self, action: Action, request: web.Request) -> web.Response:
        view = await self._view(request, action.method)
        view.cluster = client_for(view.user, self._cluster)
        try:
            with attribution.acting_for(view.user.token.name):
                done = await action.run(view)
        finally:  # A refusal often means that the page is outdated.
            self._cache.expire()
        return web.json_response(done._asdict())

    async def _stream_output(self, request: web.Request) -> web.StreamResponse:
        """Send a task's output as server-sent events, from the start. After a failure the browser reconnects."""
        authorize = partial(self._sessions.authorize, request, "TaskService/StreamTask")
        await authorize()
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
        await response.prepare(request)
        with suppress(CoordinatorError, ConnectionError):
            note = ""
            try:
                async with aclosing(self._cluster.task_router.stream(request.match_info["id"])) as batches:
                    async for batch in batches:
                        await authorize()
                        await response.write("".join(map(output_event, batch.output)).encode())
            except TaskNotFound as error:  # Reconnecting would not help.
                note = str(error)
            await response.write(f"event: end\ndata: {json.dumps(note)}\n\n".encode())
        return response

    async def _show_login(self, request: web.Request) -> web.Response:
        return self._render("login.html", next=request.query.get("next", "/"))

    async def _sign_in(self, request: web.Request) -> web.Response:
        form = await _parameters(request)
        location = form["next"] if _LOCAL_PATH.fullmatch(form.get("next", "")) else "/"
        try:
            session_id = await self._sessions.sign_in(request, form.get("token", ""))
        except Unauthenticated:
            # People open the printed link again, to get back to the dashboard that it has signed them in to.
            user = await self._sessions.find(request) if form.get("is_link") else None
            if user is None:
                raise
            message = f"You are already signed in as {user.token.name} ({user.token.role})."
            return web.json_response(Done(message, location)._asdict())
        return web.json_response(Done("", location)._asdict() | {"session": session_id})

    async def _sign_out(self, request: web.Request) -> web.Response:
        await self._sessions.authorize(request, STATUS)
        self._sessions.sign_out(request)
        return web.json_response(Done("", "/login")._asdict())

    async def _send_plotly(self, request: web.Request) -> web.FileResponse:
        path = self._plotly.locate_file("plotly/package_data/plotly.min.js")
        return web.FileResponse(str(path), headers={"Cache-Control": "max-age=31536000, immutable"})


async def _parameters(request: web.Request) -> dict[str, str]:
    if request.method == "POST":
        return dict(parse_qsl((await request.read()).decode(errors="replace")))
    return {**request.query, **request.match_info}


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)
