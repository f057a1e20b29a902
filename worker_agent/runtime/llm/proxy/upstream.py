"""Send a program's request to the provider with the operator's key, and return the reply."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from coordinator.apps.common.providers import ANTHROPIC, AZURE, OPENAI
from worker_agent.common.model_errors import ModelOutage, ModelRefusal, refusal_json
from worker_agent.runtime.llm.accounts import Account, Api
from worker_agent.runtime.llm.defaults import is_openai_reasoning_model, reply_tokens
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.metered_http.exchange import Exchange
from worker_agent.runtime.llm.metered_http.stream_usage import UsageFilter
from worker_agent.runtime.llm.provider_errors import status_error
from worker_agent.runtime.llm.providers import KeyOwner
from worker_agent.runtime.llm.proxy import rules
from worker_agent.runtime.llm.proxy.routes import BETA_QUERY, Models, Route, error_body
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.metering.call import CallRefused, ModelRequest
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.workspace.programs import Programs

if TYPE_CHECKING:
    from aiohttp import web

QUOTA_WAIT_S = 60.0
"""How long each call after a program's first may wait for quota before the task is throttled.

A throttled task would run the program again, and pay again for its earlier calls.
"""
ANTHROPIC_VERSION = "2023-06-01"

_FORWARDED_HEADERS = ("Content-Type", "Retry-After", "X-Should-Retry")
_NAME_LIST = re.compile(r"[\w.,\- ]*", re.ASCII)


@dataclass(frozen=True, kw_only=True)
class _Call:
    """A program's request, validated and ready to send to the provider."""

    account: Account
    content: bytes
    metered: ModelRequest | None
    """The request's description for the meter, or None if the request is free."""
    is_streamed: bool
    hides_usage: bool
    """Whether the stream's usage is only for the meter. Clients that did not ask for it fail on its empty choices."""


class Upstream:
    """Validates one program's requests, forwards them to the provider through the meter, and returns the replies."""

    def __init__(
        self,
        meter: Meter,
        endpoint: ModelEndpoint,
        *,
        models: Models,
        extra_fields: Sequence[str],
        programs: Programs | None,
    ) -> None:
        self.quota_wait_s = 0.0
        self.outage: ModelOutage | None = None
        """The outage that failed the latest metered call, or None. `Proxy.close` raises it.

        The program gets the provider's error first, and may retry or do without.
        """
        self._meter = meter
        self._endpoint = endpoint
        self._models = models
        self._extra_fields = tuple(extra_fields)
        self._programs = programs

    async def forward(self, request: web.BaseRequest, route: Route, text: str) -> web.StreamResponse:
        """Answer a request whose body is `text`.

        Raises:
            CallRefused: The rules do not allow it.
            Throttled: The quota requires a wait. See also `Meter.call`.
        """
        try:
            call = self._prepare(route, text)
        except CallRefused:
            raise
        except ValueError, RecursionError:
            raise CallRefused("the request is not valid JSON") from None

        http = await self._endpoint.http()
        url = _url(call.account, route, is_beta=bool(request.query_string))
        outgoing = http.build_request("POST", url, content=call.content, headers=_headers(call.account, route, request))

        async def send(prepared: Any) -> Any:
            # A resident's program may call out only while its task holds the lease.
            if self._programs and self._programs.gate:
                await self._programs.gate()
            return await http.send(prepared, stream=True)

        async with AsyncExitStack() as stack:
            if call.metered:
                keys = KeyOwner(frozenset([call.account.key]))
                exchange = Exchange(self._meter, outgoing, call.metered, keys, is_trusted=False)
                exchange.is_wanted = lambda: request.transport is not None  # The program may give up, and retry.
                stack.push_async_callback(self._note_outage, exchange)
                with already_metered():
                    response = await exchange.send(send)
                self.quota_wait_s = QUOTA_WAIT_S
            else:
                with already_metered():
                    response = await send(outgoing)
            stack.push_async_callback(response.aclose)
            return await _forward_reply(call, response, request)

    def _prepare(self, route: Route, text: str) -> _Call:
        accounts = self._endpoint.accounts
        asked = rules.check(route, json.loads(text), self._extra_fields)
        model = self._models.find(route, asked.get("model"))
        account = accounts.get(model.provider)
        is_hosted = account.provider is AZURE or (account.provider is OPENAI and accounts.is_at_openai)
        # The prefix "openai:" also marks one of OpenAI's models behind a gateway.
        is_openai_model = model.api is Api.RESPONSES or is_hosted
        body = rules.complete(
            route,
            asked,
            reply_tokens=reply_tokens(self._endpoint.settings, asked),
            is_openai_model=is_openai_model or is_openai_reasoning_model(asked.get("model")),
        )
        metered = None
        if route.is_metered:
            metered = replace(rules.describe_untrusted(route, account.url, body), quota_wait_s=self.quota_wait_s)
        return _Call(
            account=account,
            content=json.dumps(body, allow_nan=False).encode(),
            metered=metered,
            is_streamed=asked.get("stream", False),
            hides_usage=route.api == "chat/completions" and not asked.get("stream_options", {}).get("include_usage"),
        )

    async def _note_outage(self, exchange: Exchange) -> None:
        failure = await exchange.settlement()
        self.outage = failure if isinstance(failure, ModelOutage) else None


def error_response(status: int, message: str, headers: Mapping[str, str] | None = None) -> web.Response:
    """Return an error of the proxy's own."""
    from aiohttp import web

    return web.json_response(error_body(status, message), status=status, headers=headers)


def _url(account: Account, route: Route, *, is_beta: bool) -> str:
    # Only the addresses for OpenAI's APIs include the version.
    base_url = f"{account.url}/v1" if account.provider is ANTHROPIC else account.url
    query = f"?{BETA_QUERY}" if is_beta else ""
    return f"{base_url}/{route.api}{query}"


def _headers(account: Account, route: Route, request: web.BaseRequest) -> dict[str, str]:
    """Return the headers for the provider, with the operator's API key.

    Of the program's headers, only Anthropic's version and beta headers are forwarded. Others could select another
    workspace or project of the operator.
    """
    headers = {"Content-Type": "application/json"}
    if not route.is_anthropic:
        return headers | {"Authorization": f"Bearer {account.key}"}

    headers |= {"x-api-key": account.key, "anthropic-version": ANTHROPIC_VERSION}
    # Claude Code names new betas with most releases. A beta only enables fields, and the rules check those.
    for name in ("anthropic-version", "anthropic-beta"):
        value = ",".join(request.headers.getall(name, ()))
        if not _NAME_LIST.fullmatch(value):
            raise CallRefused(f"the header {name} must be a list of names, got {value!r:.80}")
        if value:
            headers[name] = value
    return headers


async def _forward_reply(call: _Call, upstream: Any, request: web.BaseRequest) -> web.StreamResponse:
    from aiohttp import web

    status = upstream.status_code
    # With these two, providers quote a part of the key.
    if status == 401:
        return error_response(502, "the model endpoint returned HTTP 401; check the worker's key")
    if status == 403:
        body = (await upstream.aread()).decode(errors="replace")
        refusal = status_error(call.account.host, status, headers={}, body=body, keys=[call.account.key])
        return error_response(403, str(refusal))

    headers = {name: upstream.headers[name] for name in _FORWARDED_HEADERS if name in upstream.headers}
    if not upstream.is_success:
        content = (await upstream.aread()).replace(call.account.key.encode(), b"[key]")
        return web.Response(status=status, body=content, headers=headers)
    # The meter has read a whole reply already. Some servers stream although they were not asked to.
    if not call.is_streamed and (upstream.is_closed or not call.metered):
        return web.Response(status=status, body=await upstream.aread(), headers=headers)

    response = web.StreamResponse(headers=headers)
    with suppress(ConnectionError):
        await response.prepare(request)
    try:
        await _copy_stream(upstream, response, hides_usage=call.hides_usage)
    except Exception as error:
        if isinstance(error, ModelRefusal):  # Without the reason, the program would retry and pay again.
            with suppress(ConnectionError):
                await response.write(b"\nevent: error\ndata: " + refusal_json(error) + b"\n\n")
        if request.transport:  # A proper end would make the reply look complete.
            request.transport.close()
    return response


async def _copy_stream(upstream: Any, response: web.StreamResponse, *, hides_usage: bool) -> None:
    """Copy a stream to the program. Read it to the end even if the program has gone, because the usage comes last."""
    usage_filter = UsageFilter()
    unfinished_line = b""
    async for chunk in upstream.aiter_bytes():
        *lines, unfinished_line = (unfinished_line + chunk).split(b"\n")
        data = b"".join(line + b"\n" for line in lines)
        if hides_usage:
            data = usage_filter.feed(data)
        with suppress(ConnectionError):
            await response.write(data)
    with suppress(ConnectionError):
        await response.write(unfinished_line)
