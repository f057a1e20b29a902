"""`ctx.llm.proxy`: a loopback endpoint through which an external program calls the model as the attempt's user."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import secrets
import socket
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from contextvars import copy_context
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self
from weakref import WeakValueDictionary

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.threads import in_thread
from coordinator.features.tasks.json_budget import JsonBudget, OverBudget
from worker_agent.errors import Throttled
from worker_agent.runtime.blocking import BlockingView
from worker_agent.runtime.llm import proxy_rules
from worker_agent.runtime.llm.accounts import OPENAI
from worker_agent.runtime.llm.defaults import reply_tokens
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.errors import ModelOutage, ModelRefusal, refusal_json
from worker_agent.runtime.llm.exchange import Exchange
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.intercept import proxy_ports
from worker_agent.runtime.llm.providers import KeyOwner
from worker_agent.runtime.llm.reading import MALFORMED
from worker_agent.runtime.llm.relay import DRAIN_S
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.metering.call import CallRefused
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.workspace.programs import Programs
from worker_agent.sandbox.client import SandboxClient

if TYPE_CHECKING:
    from aiohttp import web

REQUEST_BYTES_MAX = 32 << 20
REQUEST_ITEMS_MAX = 400_000
"""JSON values. A request for embeddings can have 300,000 tokens as numbers."""
SANDBOX_PORT = 3129
CONNECTIONS_MAX = 256
REQUESTS_MAX = 8
"""Further requests wait unread, because the handler process is shared and would hold their bodies."""
LARGE_BYTES, LARGE_REQUESTS_MAX = 1 << 20, 2
"""At most `LARGE_REQUESTS_MAX` requests of over `LARGE_BYTES` are handled at once for one user, across tasks."""
QUOTA_WAIT_S = 60.0
"""How long a call waits for its quota once the program has made others, which a throttled task would pay for again."""
WARNINGS_MAX = 20

_large_places: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
_log = logging.getLogger(__name__)


class Proxy:
    """An OpenAI-compatible endpoint that exists during an `async with` block."""

    def __init__(
        self,
        meter: Meter,
        endpoint: ModelEndpoint,
        models: Sequence[str],
        extra_fields: Sequence[str],
        programs: Programs | None,
    ) -> None:
        self._programs = programs
        self.base_url = ""
        """Such as "http://127.0.0.1:40123/v1"."""
        self.api_key = f"sk-proxy-{secrets.token_hex(24)}"
        """Valid only for this proxy."""
        self.models = tuple(models)
        self._extra_fields = tuple(extra_fields)
        self._meter = meter
        self._endpoint = endpoint
        self._calls: set[asyncio.Task[Any]] = set()
        self._places = asyncio.Semaphore(REQUESTS_MAX)
        self._large_places = _large_places.setdefault(meter.user, asyncio.Semaphore(LARGE_REQUESTS_MAX))
        self.quota_wait_s = 0.0
        self._block: asyncio.Task[Any] | None = None
        """The task to interrupt when the user must wait."""
        self.failure: BaseException | None = None
        self.outage: ModelOutage | None = None
        """Why the latest call failed. The program gets the provider's error first, and may retry or do without."""
        self._has_interrupted = self._is_closing = False
        self._warnings = 0
        self._connections: list[asyncio.Transport] = []
        self._port = 0
        """On the machine's own loopback; 0 in a sandbox."""

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make OpenAI's clients use this proxy."""
        return {"OPENAI_BASE_URL": self.base_url, "OPENAI_API_KEY": self.api_key}

    async def __aenter__(self) -> Self:
        await self.open()
        self._block = asyncio.current_task()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        block, self._block = self._block, None
        if block and self._has_interrupted and block.uncancel():
            self.failure = None  # Something else has cancelled it too.
        await self.close(error)

    async def open(self) -> None:
        """Start listening. Raises ConfigError."""
        self._endpoint.accounts.get(OPENAI)
        await self._endpoint.http()
        await asyncio.to_thread(import_module, "aiohttp.web")
        from aiohttp import web

        accept = self._accept

        class Server(web.Server):
            def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
                super().connection_made(handler, transport)
                accept(transport)

        client = self._programs and await self._programs.client()
        listener = await client.listen(SANDBOX_PORT) if client else socket.create_server(("127.0.0.1", 0))
        self._context = copy_context()
        self._runner = web.ServerRunner(Server(self._serve, access_log=None), shutdown_timeout=0.1)
        await self._runner.setup()
        await web.SockSite(self._runner, listener).start()
        port = listener.getsockname()[1]
        self.base_url = f"http://127.0.0.1:{port}/v1"
        if isinstance(client, SandboxClient):  # Only the sandbox can connect. Constant values are the same in a replay.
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
        if self.outage and isinstance(error, Exception | None):  # Not instead of a cancellation or a suspension.
            raise self.outage

    def _accept(self, transport: asyncio.Transport) -> None:
        self._connections = [each for each in self._connections if not each.is_closing()]
        self._connections.append(transport)
        if len(self._connections) > CONNECTIONS_MAX:
            asyncio.get_running_loop().call_soon(self._connections.pop(0).abort)

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import web

        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not secrets.compare_digest(given, f"Bearer {self.api_key}".encode()):
            return _error(401, "invalid API key; use the api_key of this proxy")
        if self._is_closing:
            return _error(401, "this key works only during the block of ctx.llm.proxy")
        if (request.method, request.path) == ("GET", "/v1/models"):
            models = [{"id": name, "object": "model", "created": 0, "owned_by": "proxy"} for name in self.models]
            return web.json_response({"object": "list", "data": models})
        # A task of its own has the attempt's context, and goes on to the usage if the program disconnects.
        self._calls.add(call := asyncio.create_task(self._answer(request), context=self._context.copy()))
        call.add_done_callback(self._calls.discard)
        return await asyncio.shield(call)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        api = request.path.removeprefix("/v1/")
        if request.method != "POST" or api not in proxy_rules.FIELDS or request.query_string:
            paths = ", ".join(f"/v1/{each}" for each in proxy_rules.FIELDS)
            return self._refuse(404, f"{request.method} {request.path_qs!r:.100} is not allowed; POST to {paths}")
        try:
            async with self._places, AsyncExitStack() as stack:
                # An exception keeps its frames until the next collection, which a few large objects do not trigger.
                stack.callback((data := bytearray()).clear)
                async for chunk in request.content.iter_any():
                    if len(data) <= LARGE_BYTES < len(data) + len(chunk):
                        await stack.enter_async_context(self._large_places)
                    data += chunk
                    if len(data) > REQUEST_BYTES_MAX:
                        return self._refuse(413, f"the request is larger than {REQUEST_BYTES_MAX >> 20} MiB")
                if not self.failure:
                    return await self._forward(request, api, data)
        except CallRefused as error:
            return self._refuse(400, str(error))
        except (Throttled, CoordinatorError) as error:
            self.failure = self.failure or error
            if self._block and not self._has_interrupted:  # The program would retry while the task holds a slot.
                self._has_interrupted = self._block.cancel()
        except Exception as error:
            return _error(502, f"the request to the model endpoint failed: {type(error).__name__}")
        if isinstance(self.failure, Throttled):
            return _error(429, "the task must wait for its quota", math.ceil(self.failure.delay_s))
        return _error(403, "the task can make no more model calls")

    async def _forward(self, request: web.BaseRequest, api: str, data: bytearray) -> web.StreamResponse:
        from aiohttp import web

        endpoint = self._endpoint
        account = endpoint.accounts.get(OPENAI)
        # OpenAI's models refuse the old name of the limit, and some other servers ignore the new one.
        limit_name = "max_completion_tokens" if endpoint.accounts.is_at_openai else "max_tokens"
        try:
            await in_thread(JsonBudget(REQUEST_ITEMS_MAX).spend_on_text, text := data.decode())
            asked = proxy_rules.check(api, json.loads(text), self.models, self._extra_fields)
            limit = reply_tokens(endpoint.settings, asked)
            body = proxy_rules.complete(api, asked, limit_name, limit)
            described = replace(describe(api, account.url, body, limit), quota_wait_s=self.quota_wait_s)
            described = replace(described, output_tokens_reserved=described.output_tokens_max)
            content = json.dumps(body, allow_nan=False).encode()
        except OverBudget:
            return self._refuse(413, f"the request has more than {REQUEST_ITEMS_MAX} JSON values")
        except CallRefused:
            raise
        except (ValueError, RecursionError):
            raise CallRefused("the request is not valid JSON") from None
        http = await endpoint.http()
        sent_headers = {"Authorization": f"Bearer {account.key}", "Content-Type": "application/json"}
        outgoing = http.build_request("POST", f"{account.url}/{api}", content=content, headers=sent_headers)

        async def send_through_gate() -> Any:
            if self._programs and self._programs.gate:
                await self._programs.gate()
            return await http.send(outgoing, stream=True)

        exchange = Exchange(self._meter, outgoing, described, KeyOwner(frozenset([account.key])), is_trusted=False)
        exchange.is_wanted = lambda: request.transport is not None  # The program may give up, and retry by itself.
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._note_outage, exchange)
            with already_metered():
                stack.push_async_callback((upstream := await exchange.send(send_through_gate)).aclose)
            self.quota_wait_s = QUOTA_WAIT_S
            headers = {
                name: upstream.headers[name] for name in ("Content-Type", "Retry-After") if name in upstream.headers
            }
            if upstream.status_code in (401, 403):  # Providers quote a part of the rejected key.
                return _error(502, f"the model endpoint returned HTTP {upstream.status_code}; check the worker's key")
            if upstream.is_closed and not (upstream.is_success and asked.get("stream")):
                key = outgoing.headers["Authorization"].removeprefix("Bearer ").encode()
                content = upstream.content if upstream.is_success else upstream.content.replace(key, b"[key]")
                return web.Response(status=upstream.status_code, body=content, headers=headers)
            response = web.StreamResponse(headers=headers)
            hides_usage = api == "chat/completions" and not asked.get("stream_options", {}).get("include_usage")
            await _relay(upstream, request, response, hides_usage)
            return response

    async def _note_outage(self, exchange: Exchange) -> None:
        self.outage = failure if isinstance(failure := await exchange.settlement(), ModelOutage) else None

    def _refuse(self, status: int, message: str) -> web.Response:
        self._warnings += 1
        if self._warnings <= WARNINGS_MAX:
            _log.warning("ctx.llm.proxy refused a request: %s", message)
        return _error(status, message)


class BlockingProxy(BlockingView[Proxy]):
    """The blocking form of `Proxy`. A throttle is raised when the `with` block ends."""

    def __enter__(self) -> Proxy:
        self._wait(self._target.open())
        return self._target

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._wait(self._target.close(error))


async def _relay(upstream: Any, request: web.BaseRequest, response: web.StreamResponse, hides_usage: bool) -> None:
    """Copy a stream to the program, and read it to the end even if the program has gone."""
    with suppress(ConnectionError):
        await response.prepare(request)
    rest = b""
    try:
        async for chunk in upstream.aiter_bytes():
            *lines, rest = (rest + chunk).split(b"\n")
            with suppress(ConnectionError):
                await response.write(b"".join(each + b"\n" for each in lines if not (hides_usage and _is_usage(each))))
        with suppress(ConnectionError):
            await response.write(rest)
    except Exception as error:
        if isinstance(error, ModelRefusal):  # Without the reason, the program would retry and pay again.
            with suppress(ConnectionError):
                await response.write(b"\nevent: error\ndata: " + refusal_json(error) + b"\n\n")
        if request.transport:  # A proper end would make the reply look complete.
            request.transport.close()


def _is_usage(line: bytes) -> bool:
    with suppress(*MALFORMED):
        event = json.loads(line.removeprefix(b"data:")) if b'"usage"' in line else {}
        return bool(event.get("usage")) and not event.get("choices")
    return False


def _error(status: int, message: str, retry_after_s: int = 0) -> web.Response:
    from aiohttp import web

    kind = "rate_limit_error" if status == 429 else "invalid_request_error" if status < 500 else "server_error"
    headers = {"Retry-After": str(retry_after_s)} if retry_after_s else {}
    return web.json_response({"error": {"message": message, "type": kind}}, status=status, headers=headers)
