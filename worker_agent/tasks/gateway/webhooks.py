"""Receive the app's webhooks: verify a request, make its task durable, and only then reply.

The app's code runs in a handler process that has no tasks, so a flood of requests does not slow anyone's handler. A
request stays anonymous until it is verified. It then counts against the port's limits for such connections, which drop
the oldest, so there is no queue of our own for a flood to fill.
"""

from __future__ import annotations

import asyncio
import base64
import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from aiohttp import web
from aiohttp.typedefs import Handler
from cachetools import TTLCache

from coordinator.api.v1 import task_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    PayloadTooLarge,
    TaskNotFound,
    Unreachable,
)
from coordinator.common.runtime.http.listener import admit_caller, read_anonymous_body
from coordinator.common.runtime.shielding import shield
from coordinator.common.tls import audit
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, parse_reference
from coordinator.features.blobs.transfer import load_value, store_value
from coordinator.fleet.tasks.model import parse_priority
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.common.protocol.commands import AdmitCall, AnswerWebhook, RawRequest, RouteWebhook, VerifyWebhook
from worker_agent.common.protocol.requests import Request
from worker_agent.common.protocol.webhooks import BODY_BYTES_MAX, NO_CONTENT, AdmittedCall, Reply, Routed
from worker_agent.tasks.gateway.calls.sockets import CallSockets
from worker_agent.tasks.gateway.routes import TaskRoutes

SMALL_BYTES_MAX = 8 << 10
SMALL_CHECKS_MAX = 32
"""The most requests of up to `SMALL_BYTES_MAX` that one webhook verifies concurrently.

Larger requests are verified one at a time, so that they cannot delay the usual ones.
"""
CALL_TIMEOUT_S = 10.0
RESULT_BYTES_MAX = 4 << 20
REPEAT_LOG_S = 10.0

_CREDENTIAL = task_pb2.TaskCredential(is_webhook=True)
_log = logging.getLogger(__name__)


class WebhookHost(Protocol):
    """What runs the app's webhook code."""

    @property
    def paths(self) -> Sequence[str]:
        """The paths of the webhooks. It is always the same list, which a reload changes."""

    @property
    def has_app(self) -> bool:
        """Whether some version of the app has been imported."""

    async def call[R](self, command: Request[R]) -> R:
        """Run a `WebhookCommand`. Raises CoordinatorError."""


class WebhookRoutes:
    """Serves an app's webhooks."""

    def __init__(self, host: WebhookHost, *, router: TaskRouter, tasks: TaskRoutes) -> None:
        self._host = host
        self._small_checks = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(SMALL_CHECKS_MAX))
        self._large_checks = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(1))
        self._router = router.on_behalf_of(lambda: _CREDENTIAL)
        self._tasks = tasks
        self.calls = CallSockets(self._router)
        self._logged: TTLCache[tuple[str, type], None] = TTLCache(1_000, REPEAT_LOG_S)

    @web.middleware
    async def route(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Take the requests for webhooks. It is a middleware because a running application's routes are fixed."""
        path = request.rel_url.path_safe
        if path not in self._host.paths:
            if isinstance(request.match_info.http_exception, web.HTTPNotFound) and not self._host.has_app:
                # It may be one of the app's webhooks, and a sender does not repeat a request that got 404.
                raise Unreachable("the app is not running; try again")
            return await handler(request)
        if request.method == "GET" and request.headers.get("Upgrade", "").lower() == "websocket":
            return await self._take_call(path, request)
        if request.method != "POST":
            if request.match_info.http_exception is None:  # A webhook at /chat shares its path with the page.
                return await handler(request)
            raise web.HTTPMethodNotAllowed(request.method, ["POST"])
        return await self._receive(path, request)

    async def _receive(self, path: str, request: web.Request) -> web.Response:
        started_s = asyncio.get_running_loop().time()
        body = await read_anonymous_body(request, BODY_BYTES_MAX)
        try:
            raw = await self._verify(path, request, body)
            if isinstance(raw, Reply):  # Anybody may send a challenge, so its sender stays anonymous.
                return _to_response(raw)
            admit_caller(request, f"webhook {path}")
            routed, reply = await self._call(RouteWebhook(raw))
            if routed is not None:
                reply = await self._run(raw, routed, started_s + routed.wait_s)
        except Forbidden as error:
            audit.refused("anonymous", f"HTTP/Webhook {path}", str(error), request.remote or "")
            raise
        except CoordinatorError as error:
            if (path, type(error)) not in self._logged:  # Senders rarely show a response to anyone.
                self._logged[path, type(error)] = None
                _log.warning("webhook %s failed: %s", path, error)
            if type(error) is CoordinatorError:
                raise CoordinatorError(f"webhook {path} failed; see the worker's log") from None
            raise
        assert reply is not None
        return _to_response(reply)

    async def _take_call(self, path: str, request: web.Request) -> web.StreamResponse:
        def audit_refusal(error: Forbidden) -> None:
            audit.refused("anonymous", f"HTTP/Webhook {path}", str(error), request.remote or "")

        async def admit(setup: bytes) -> AdmittedCall:
            try:
                return await self._call(AdmitCall(replace(raw, body_base64=base64.b64encode(setup).decode())))
            except Forbidden as error:
                audit_refusal(error)
                raise

        try:
            verified = await self._verify(path, request, b"")
        except Forbidden as error:
            audit_refusal(error)
            raise
        if isinstance(verified, Reply):
            return _to_response(verified)
        raw = verified
        admit_caller(request, f"webhook {path}")
        return await self.calls.serve(request, admit)

    async def _verify(self, path: str, request: web.Request, body: bytes) -> RawRequest | Reply:
        """Return the request with its id, or the response to a challenge."""
        size_bytes = len(body) + len(request.raw_path) + sum(len(name + value) for name, value in request.raw_headers)
        checks = self._large_checks if size_bytes > SMALL_BYTES_MAX else self._small_checks
        async with checks[path]:
            headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in request.raw_headers}
            query = request.raw_path.partition("?")[2].encode(errors="replace").decode()
            raw = RawRequest(path, query, headers, base64.b64encode(body).decode())
            check = asyncio.ensure_future(self._call(VerifyWebhook(raw)))
            try:
                verified = await shield(check)
            except asyncio.CancelledError:  # Keep the permit, or callers that hang up could pile up work.
                with suppress(CoordinatorError):
                    await check
                raise
        return verified if isinstance(verified, Reply) else replace(raw, id=verified)

    async def _run(self, raw: RawRequest, routed: Routed, deadline_s: float) -> Reply:
        blobs = self._router.blobs(routed.user)
        try:
            accepted = await self._router.submit(
                task_pb2.TaskSubmission(
                    name=routed.name,
                    arguments=await store_value(blobs, routed.arguments, PAYLOAD_INLINE_BYTES_MAX),
                    user=routed.user,
                    priority=parse_priority(routed.priority),
                    idempotency_key=routed.idempotency_key,
                    remember_s=routed.remember_s,
                )
            )
        except Forbidden as error:  # The fault is not the sender's, who should try again.
            raise Unreachable(str(error)) from None
        wait_s = max(0, deadline_s - asyncio.get_running_loop().time())
        try:
            task = await self._tasks.wait(self._router, accepted.id, wait_s)
        except TaskNotFound:  # A late redelivery. "Pending" would make Twilio ask again without end.
            return NO_CONTENT
        except CoordinatorError:  # The task exists, and an error could make the sender give up.
            task = None
        if task is None:
            return await self._call(AnswerWebhook(raw, accepted.id, "pending"))
        if task.state != task_pb2.TASK_STATE_SUCCEEDED:
            return await self._call(AnswerWebhook(raw, accepted.id, "failed"))
        large = parse_reference(task.result)
        if large and large.size_bytes > RESULT_BYTES_MAX:
            raise PayloadTooLarge(f"the result of task {task.id} exceeds {RESULT_BYTES_MAX} bytes; return less")
        result = await load_value(blobs, task.result or "null")
        return await self._call(AnswerWebhook(raw, accepted.id, "succeeded", result))

    async def _call[R](self, command: Request[R]) -> R:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await self._host.call(command)
        except TimeoutError:
            raise Unreachable(f"the app's webhook code did not return within {CALL_TIMEOUT_S:g} s") from None


def _to_response(reply: Reply) -> web.Response:
    return web.Response(
        body=reply.body.encode(errors="replace"),
        status=reply.status,
        headers=reply.headers,
        content_type=reply.content_type,
        charset="utf-8",
    )
