"""Meter the calls of any model client, by wrapping `send` in the HTTP libraries that they are built on.

The classes are patched, so it does not matter when a client was created or who shares it. A model call that cannot
be metered is refused, unless the app allows it.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from worker_agent.sdk.imports import patch_on_import
from worker_agent.sdk.llm.endpoint import Endpoint
from worker_agent.sdk.llm.exchange import Exchange
from worker_agent.sdk.llm.formats import describe
from worker_agent.sdk.llm.recognition import billed_api, billed_rpc, billed_socket, meterable
from worker_agent.sdk.metering import attribution
from worker_agent.sdk.metering.attribution import already_metered
from worker_agent.sdk.metering.call import CallRefused
from worker_agent.sdk.metrics import note, record

proxy_ports: set[int] = set()
"""The loopback ports of this process's proxies, which meter what they receive."""
GRPC_EVENT = "worker_agent.grpc"
"""The audit event of a gRPC call, at which a replay stops. gRPC raises none itself."""

_log = logging.getLogger(__name__)


@cache
def meter_clients() -> None:
    """Patch the libraries that are imported now or later."""
    attribution.watch_queues()
    attribution.watch_replies()
    patch_on_import(_PATCHES)


def _patch_http(library: Any) -> None:
    send, send_blocking = library.AsyncClient.send, library.Client.send

    @wraps(send)
    async def metered(self: Any, request: Any, **options: Any) -> Any:
        if not (exchange := _exchange(request)):
            return await send(self, request, **options)
        with already_metered():  # A transport may pass it to another client.
            return await exchange.send(partial(send, self, request, **options))

    @wraps(send_blocking)
    def metered_blocking(self: Any, request: Any, **options: Any) -> Any:
        if not (exchange := _exchange(request)):
            return send_blocking(self, request, **options)
        with already_metered():
            return exchange.send_blocking(partial(send_blocking, self, request, **options))

    library.AsyncClient.send, library.Client.send = metered, metered_blocking


def _patch_websockets(module: Any) -> None:
    send_request = module.ClientProtocol.send_request

    @wraps(send_request)
    def checked(self: Any, request: Any) -> None:
        host, user_agent = (" ".join(request.headers.get_all(name)) for name in ("Host", "User-Agent"))
        _check_api(billed_socket(host, request.path, user_agent), "a WebSocket")
        send_request(self, request)

    module.ClientProtocol.send_request = checked


def _patch_aiohttp(module: Any) -> None:
    create = module.ClientRequest.__init__

    @wraps(create)
    def checked(self: Any, method: str, url: Any, *arguments: Any, **options: Any) -> None:
        if _may_be_call(method.upper(), url.host, url.port):
            _check_api(billed_api(url.host or "", url.path), "aiohttp")
        elif "Upgrade" in (options.get("headers") or ()):
            _check_api(billed_socket(url.host or "", url.path_qs), "a WebSocket")
        create(self, method, url, *arguments, **options)

    module.ClientRequest.__init__ = checked


def _patch_http_client(module: Any) -> None:
    start = module.HTTPConnection.putrequest

    @wraps(start)
    def checked(self: Any, method: str, url: str, *arguments: Any, **options: Any) -> None:
        if _may_be_call(method, self.host, self.port):
            _check_api(billed_api(self._tunnel_host or self.host, url.partition("?")[0]), "urllib, requests or boto3")
        start(self, method, url, *arguments, **options)

    module.HTTPConnection.putrequest = checked


def _patch_grpc(module: Any) -> None:
    def checking(call: Any) -> Any:
        @wraps(call)
        def checked(self: Any, *arguments: Any, **options: Any) -> Any:
            _check_api(billed_rpc(self._method.decode()), "gRPC")
            sys.audit(GRPC_EVENT)
            return call(self, *arguments, **options)

        return checked

    for kind in [each for name, each in vars(module).items() if name.endswith("MultiCallable")]:
        for name in vars(kind).keys() & {"__call__", "with_call", "future"}:
            setattr(kind, name, checking(getattr(kind, name)))


_PATCHES: dict[str, Callable[[Any], None]] = {
    "aiohttp.client_reqrep": _patch_aiohttp,
    "grpc._channel": _patch_grpc,
    "grpc.aio._channel": _patch_grpc,
    "http.client": _patch_http_client,
    "httpx": _patch_http,
    "httpx2": _patch_http,
    "websockets.client": _patch_websockets,
}


def _exchange(request: Any) -> Exchange | None:
    """Return what meters an HTTP request, or None if it is to pass. Raises CallRefused."""
    url = request.url
    if not _may_be_call(request.method, url.host, url.port):
        return None
    if not (call := meterable(request)):
        _check_api(billed_api(url.host, url.path, request.headers.get("user-agent", "")), "httpx")
        return None
    try:
        meter = attribution.current_meter()
    except CallRefused as refusal:
        _refuse_unless_allowed(refusal, "a call was made for no single user")
        return None
    (api, body), endpoint = call, meter.resources.get(Endpoint)
    address, size = f"{url.scheme}://{url.netloc.decode()}{url.path}", int(request.headers.get("content-length", 0))
    described = describe(api, address, body, endpoint.settings.reply_tokens_max, size)
    return Exchange(meter, described, endpoint.account_of(request))


def _may_be_call(method: str, host: str, port: int | None) -> bool:
    is_metered = attribution.is_metered.get() or (port in proxy_ports and host == "127.0.0.1")
    return method == "POST" and not is_metered and attribution.is_app_code()


def _check_api(api: str, transport: str) -> None:
    if api and attribution.is_app_code():
        reason = f"a request to the {api} API through {transport} cannot be metered"
        _refuse_unless_allowed(CallRefused(f"{reason}; {attribution.UNMETERED_ADVICE}"), reason)


def _refuse_unless_allowed(refusal: CallRefused, reason: str) -> None:
    if not attribution.may_be_unmetered.get():
        _log.warning("%s", refusal)  # The client may report only a connection error.
        raise refusal
    record("gpt_unmetered_per_min")
    note("gpt_unmetered_per_min", reason)
