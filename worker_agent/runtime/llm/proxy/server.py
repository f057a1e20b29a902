"""The proxy's HTTP server, which lasts for one block of a handler."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import socket
from collections.abc import Sequence
from contextlib import AsyncExitStack
from contextvars import copy_context
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self
from weakref import WeakValueDictionary

from coordinator.apps.common.providers import ANTHROPIC
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.shielding import shield
from coordinator.common.runtime.threads import in_thread
from coordinator.fleet.tasks.json_budget import JsonBudget, OverBudget
from worker_agent.common.sandbox.client import SandboxClient
from worker_agent.errors import Throttled
from worker_agent.runtime.blocking import BlockingView
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.metered_http.intercept import proxy_ports
from worker_agent.runtime.llm.metered_http.stream import DRAIN_S
from worker_agent.runtime.llm.proxy.routes import ROUTES, Models, Route, find_route
from worker_agent.runtime.llm.proxy.upstream import Upstream, error_response
from worker_agent.runtime.metering.call import CallRefused
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.workspace.programs import Programs

if TYPE_CHECKING:
    from aiohttp import web

SANDBOX_PORT = 3129
CONNECTIONS_MAX = 256
REQUEST_BYTES_MAX = 32 << 20
REQUEST_ITEMS_MAX = 400_000
"""The maximum number of JSON values in a request. A request for embeddings can have 300,000 tokens as numbers."""
REQUESTS_MAX = 8
"""The maximum number of requests that one proxy handles at once.

Further requests wait unread, because their bodies would take memory in the shared handler process.
"""
LARGE_BYTES = 1 << 20
LARGE_REQUESTS_MAX = 2
"""How many requests of over `LARGE_BYTES` are handled at once for one user, across tasks."""
WARNINGS_MAX = 20

_large_slots_by_user: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
_log = logging.getLogger(__name__)


class Proxy:
    """An endpoint with the APIs of OpenAI and Anthropic, which exists during an `async with` block."""

    def __init__(
        self,
        meter: Meter,
        endpoint: ModelEndpoint,
        models: Sequence[str],
        extra_fields: Sequence[str],
        programs: Programs | None,
    ) -> None:
        self._models = Models(endpoint.accounts, models)
        self.base_url = ""
        """The proxy's URL for OpenAI's clients, such as "http://127.0.0.1:40123/v1". Omit "/v1" for Anthropic's."""
        self.api_key = f"sk-proxy-{secrets.token_hex(24)}"
        """The API key that the program must send. It is valid only for this proxy."""
        self.models = tuple(self._models.names())
        """The model names that the program may request, without provider prefixes."""
        self.api = endpoint.accounts.parse(models[0]).api.value
        """The API to use for the first model: "openai" for Responses, "openai-chat" or "anthropic"."""
        self.failure: BaseException | None = None
        """The first error, such as Throttled, with which the quota refused a call. No call is sent after it."""
        self.upstream = Upstream(meter, endpoint, models=self._models, extra_fields=extra_fields, programs=programs)

        self._meter = meter
        self._endpoint = endpoint
        self._programs = programs
        self._calls: set[asyncio.Task[Any]] = set()
        self._connections: list[asyncio.Transport] = []
        self._slots = asyncio.Semaphore(REQUESTS_MAX)
        self._large_slots = _large_slots_by_user.setdefault(meter.user, asyncio.Semaphore(LARGE_REQUESTS_MAX))
        self._block: asyncio.Task[Any] | None = None
        """The asyncio task that runs the `async with` block. It is cancelled when the quota refuses a call."""
        self._has_interrupted = False
        self._is_closing = False
        self._warnings = 0
        self._port = 0
        """The port on which the proxy listens on the host's loopback interface, or 0 if it listens in a sandbox."""

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make OpenAI's clients use this proxy, and Anthropic's if it has one of their models.

        Claude Code is told to use the first of those models, and the last for its small background calls.
        """
        variables = {"OPENAI_BASE_URL": self.base_url, "OPENAI_API_KEY": self.api_key}
        claude_models = self._models.names(ANTHROPIC)
        if claude_models:
            variables |= {
                "ANTHROPIC_BASE_URL": self.base_url.removesuffix("/v1"),
                "ANTHROPIC_API_KEY": self.api_key,
                "ANTHROPIC_MODEL": claude_models[0],
                "ANTHROPIC_DEFAULT_HAIKU_MODEL": claude_models[-1],
            }
        return variables

    async def __aenter__(self) -> Self:
        await self.open()
        self._block = asyncio.current_task()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        block = self._block
        self._block = None
        if block and self._has_interrupted:
            other_cancellations = block.uncancel()
            if other_cancellations:  # The failure must not replace them.
                self.failure = None
        await self.close(error)

    async def open(self) -> None:
        """Start listening. Raises ConfigError."""
        self._models.check_accounts()
        await self._endpoint.http()
        await asyncio.to_thread(import_module, "aiohttp.web")  # The import would stall every other task.

        client = await self._programs.client() if self._programs else None
        listener = await client.listen(SANDBOX_PORT) if client else socket.create_server(("127.0.0.1", 0))
        self._context = copy_context()
        self._runner = await self._start_server(listener)
        port = listener.getsockname()[1]
        self.base_url = f"http://127.0.0.1:{port}/v1"
        if isinstance(client, SandboxClient):
            # Only the sandbox can connect, so the key need not be secret. A constant one is the same in a replay.
            self.api_key = "sk-sandbox"
        else:
            proxy_ports.add(port)
            self._port = port

    async def close(self, error: BaseException | None) -> None:
        """Stop listening and settle the calls. Raises the quota's first refusal, or an outage of the last call."""
        self._is_closing = True
        try:
            if self._calls and not self._meter.is_cancelled:
                await asyncio.wait(self._calls, timeout=DRAIN_S)
        finally:
            for call in self._calls:
                call.cancel()
            proxy_ports.discard(self._port)
            await self._runner.cleanup()
        if self._calls:
            await asyncio.wait(self._calls)
        if self.failure:
            raise self.failure from None
        if self.upstream.outage and isinstance(error, Exception | None):  # Not for a cancellation or a suspension.
            raise self.upstream.outage

    async def _start_server(self, listener: socket.socket) -> web.ServerRunner:
        from aiohttp import web

        on_connection = self._on_connection

        class Server(web.Server):
            def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
                super().connection_made(handler, transport)
                on_connection(transport)

        runner = web.ServerRunner(Server(self._serve, access_log=None), shutdown_timeout=0.1)
        await runner.setup()
        await web.SockSite(runner, listener).start()
        return runner

    def _on_connection(self, transport: asyncio.Transport) -> None:
        self._connections = [each for each in self._connections if not each.is_closing()]
        self._connections.append(transport)
        if len(self._connections) > CONNECTIONS_MAX:
            oldest = self._connections.pop(0)
            asyncio.get_running_loop().call_soon(oldest.abort)

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import web

        if not self._is_authorized(request):
            return error_response(401, "invalid API key; use the api_key of this proxy")
        if self._is_closing:
            return error_response(401, "this key works only during the block of ctx.llm.proxy")
        if request.method == "GET" and request.path == "/v1/models":
            return web.json_response(self._models.listing())
        # A task of its own has the attempt's context, and goes on to the usage if the program disconnects.
        call = asyncio.create_task(self._answer(request), context=self._context.copy())
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        return await shield(call)

    def _is_authorized(self, request: web.BaseRequest) -> bool:
        bearer_token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        keys = (bearer_token, request.headers.get("x-api-key", ""))
        return any(secrets.compare_digest(key.encode(errors="replace"), self.api_key.encode()) for key in keys)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        route = find_route(request.method, request.path, request.query_string)
        if route is None:
            asked = f"{request.method} {request.path_qs!r:.100}"
            return self._refuse(404, f"{asked} is not allowed; POST to {', '.join(ROUTES)}")
        try:
            async with self._slots:
                return await self._read_and_forward(request, route)
        except CallRefused as error:
            return self._refuse(400, str(error))
        except (Throttled, CoordinatorError) as error:
            self._interrupt(error)
            return self._failure_response()
        except Exception as error:
            return error_response(502, f"the request to the model endpoint failed: {type(error).__name__}")

    async def _read_and_forward(self, request: web.BaseRequest, route: Route) -> web.StreamResponse:
        async with AsyncExitStack() as stack:
            data = bytearray()
            # An exception keeps its frames until the next collection, which a few large objects do not trigger.
            stack.callback(data.clear)
            async for chunk in request.content.iter_any():
                becomes_large = len(data) <= LARGE_BYTES < len(data) + len(chunk)
                if becomes_large:
                    await stack.enter_async_context(self._large_slots)
                data += chunk
                if len(data) > REQUEST_BYTES_MAX:
                    return self._refuse(413, f"the request is larger than {REQUEST_BYTES_MAX >> 20} MiB")
            if self.failure:
                return self._failure_response()

            try:
                text = data.decode()
                await in_thread(JsonBudget(REQUEST_ITEMS_MAX).spend_on_text, text)
            except OverBudget:
                return self._refuse(413, f"the request has more than {REQUEST_ITEMS_MAX} JSON values")
            except ValueError, RecursionError:
                return self._refuse(400, "the request is not valid JSON")
            return await self.upstream.forward(request, route, text)

    def _interrupt(self, error: BaseException) -> None:
        """Store the error in `failure`, unless one is set, and cancel the handler's `async with` block.

        Otherwise the program would keep retrying while its task holds a slot.
        """
        self.failure = self.failure or error
        if self._block and not self._has_interrupted:
            self._has_interrupted = self._block.cancel()

    def _failure_response(self) -> web.Response:
        if isinstance(self.failure, Throttled):
            headers = {"Retry-After": str(math.ceil(self.failure.delay_s))}
            return error_response(429, "the task must wait for its quota", headers)
        return error_response(403, "the task can make no more model calls")

    def _refuse(self, status: int, message: str) -> web.Response:
        self._warnings += 1
        if self._warnings <= WARNINGS_MAX:
            _log.warning("ctx.llm.proxy refused a request: %s", message)
        return error_response(status, message)


class BlockingProxy(BlockingView[Proxy]):
    """The blocking form of `Proxy`. A throttle is raised when the `with` block ends."""

    def __enter__(self) -> Proxy:
        self._wait(self._target.open())
        return self._target

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._wait(self._target.close(error))
