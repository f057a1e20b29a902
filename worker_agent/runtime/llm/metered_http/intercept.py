"""Meter the calls of any model client, by wrapping `send` in the HTTP libraries that they are built on.

The classes are patched, so it does not matter when a client was created or who shares it. A call that belongs to no
running task, or that the meter cannot read, is counted as unattributed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from coordinator.common.model.errors import ConfigError
from worker_agent.base.metrics import note, record
from worker_agent.runtime.imports import patch_on_import, unpatched
from worker_agent.runtime.llm.defaults import reply_tokens
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.formats import describe, without_invalid_counts
from worker_agent.runtime.llm.metered_http import requests_adapter
from worker_agent.runtime.llm.metered_http.closing import defer_closing
from worker_agent.runtime.llm.metered_http.exchange import Exchange
from worker_agent.runtime.llm.metered_http.stream_usage import UsageOption, needs_usage_option
from worker_agent.runtime.llm.recognition import billed_api, meterable
from worker_agent.runtime.metering.attribution import already_metered, current_owner, is_metered, meter_for_call
from worker_agent.runtime.metering.call import CallRefused
from worker_agent.runtime.metering.reservations import holds_reservation

proxy_ports: set[int] = set()
"""The loopback ports of this process's proxies, which meter what they receive."""

_log = logging.getLogger(__name__)


@cache
def meter_clients() -> None:
    """Patch the HTTP libraries, whether imported now or later, so that model calls through them are metered."""
    patch_on_import(_PATCHES)


def require_metered_clients() -> None:
    """Raise ConfigError if model calls through an imported library would escape the budgets."""
    unmetered = sorted(unpatched.intersection(_PATCHES))
    if unmetered:
        problem = f"llm.refuse_unattributed is set, but this release of {unmetered[0]} cannot be metered"
        raise ConfigError([f"{problem}; install an earlier one, or a newer checkout of Fleet Coordinator"])


def _patch_httpx(library: Any) -> None:
    send = library.AsyncClient.send
    send_blocking = library.Client.send

    @wraps(send)
    async def metered(self: Any, request: Any, **options: Any) -> Any:
        exchange = _exchange(request, is_client_closed=lambda: self.is_closed)
        if not exchange:
            return await send(self, request, **options)
        with already_metered():  # A transport may pass it to another client.
            return await exchange.send(partial(send, self, **options))

    @wraps(send_blocking)
    def metered_blocking(self: Any, request: Any, **options: Any) -> Any:
        exchange = _exchange(request, is_client_closed=lambda: self.is_closed)
        if not exchange:
            return send_blocking(self, request, **options)
        with already_metered():
            return exchange.send_blocking(partial(send_blocking, self, **options))

    library.AsyncClient.send = metered
    library.Client.send = metered_blocking
    defer_closing(library)


def _patch_requests(module: Any) -> None:
    send = module.HTTPAdapter.send

    @wraps(send)
    def metered(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        def send_adapted(adapted: requests_adapter.Request) -> requests_adapter.Response:
            return requests_adapter.Response(send(self, adapted.original, *arguments, **options))

        exchange = _exchange(requests_adapter.Request(request))
        with already_metered():  # It goes on to http.client.
            if not exchange:
                return send(self, request, *arguments, **options)
            return exchange.send_blocking(send_adapted).original

    module.HTTPAdapter.send = metered


def _patch_google_genai(module: Any) -> None:
    """Make Google's async client use httpx, unless the app has configured its transport.

    It prefers aiohttp if that is installed, which it is on every worker, and calls through aiohttp are not metered.
    """
    prefers_aiohttp = getattr(module.BaseApiClient, "_use_aiohttp", None)
    if prefers_aiohttp is None:  # The method is private. Without it, the calls are counted as unattributed.
        return

    def uses_aiohttp(self: Any) -> bool:
        try:
            options = self._http_options
            is_configured = getattr(options, "aiohttp_client", None) or options.async_client_args
            has_no_httpx = self._async_httpx_client is None  # True if a client certificate is used.
        except AttributeError:  # These are private too.
            return bool(prefers_aiohttp(self))
        return bool((is_configured or has_no_httpx) and prefers_aiohttp(self))

    module.BaseApiClient._use_aiohttp = uses_aiohttp


def _patch_aiohttp(module: Any) -> None:
    create = module.ClientRequest.__init__

    @wraps(create)
    def checked(self: Any, method: str, url: Any, *arguments: Any, **options: Any) -> None:
        if _may_be_call(method.upper(), url.host, url.port):
            _check_api(billed_api(url.host or "", url.path), "aiohttp")
        create(self, method, url, *arguments, **options)

    module.ClientRequest.__init__ = checked


def _patch_http_client(module: Any) -> None:
    start = module.HTTPConnection.putrequest

    @wraps(start)
    def checked(self: Any, method: str, url: str, *arguments: Any, **options: Any) -> None:
        if _may_be_call(method, self.host, self.port):
            _check_api(billed_api(self._tunnel_host or self.host, url.partition("?")[0]), "urllib or boto3")
        start(self, method, url, *arguments, **options)

    module.HTTPConnection.putrequest = checked


_PATCHES: dict[str, Callable[[Any], None]] = {
    "aiohttp.client_reqrep": _patch_aiohttp,
    "google.genai._api_client": _patch_google_genai,
    "http.client": _patch_http_client,
    "httpx": _patch_httpx,
    "httpx2": _patch_httpx,
    "requests.adapters": _patch_requests,
}


def _exchange(request: Any, is_client_closed: Callable[[], bool] = lambda: False) -> Exchange | None:
    """Return the `Exchange` that meters an HTTP request, or None to send it unmetered. Raises CallRefused."""
    url = request.url
    if not _may_be_call(request.method, url.host, url.port):
        return None
    call = meterable(request)
    if not call:
        _check_api(billed_api(url.host, url.path, request.headers.get("user-agent", "")), "httpx or requests")
        return None
    meter = meter_for_call()
    if not meter:
        _count_unattributed("a model call was made outside a running task")
        return None
    api, body = call
    endpoint = meter.resources.get(ModelEndpoint)
    address = f"{url.scheme}://{url.netloc.decode()}{url.path}"
    size = int(request.headers.get("content-length", 0))
    limit = reply_tokens(endpoint.settings, body)  # Only reserved. Any excess is charged afterwards.
    described = describe(api, address, without_invalid_counts(body), limit, size)
    account = endpoint.account_of(request)
    usage_option = None
    if needs_usage_option(request, described):
        usage_option = UsageOption(request, described, endpoint.providers.refusing_usage)
    return Exchange(
        meter,
        request,
        described,
        account,
        hides_errors=True,
        is_client_closed=is_client_closed,
        usage_option=usage_option,
    )


def _may_be_call(method: str, host: str, port: int | None) -> bool:
    is_for_proxy = port in proxy_ports and host == "127.0.0.1"
    return method == "POST" and not is_metered.get() and not is_for_proxy


def _check_api(api: str, transport: str) -> None:
    if api:
        _count_unattributed(f"a request to the {api} API through {transport} cannot be metered")


def _count_unattributed(reason: str) -> None:
    if holds_reservation():  # The app charges it.
        return
    if current_owner.get().has_ended:  # Otherwise a user whose budget has ended the task would get the rest for free.
        refusal = CallRefused(
            "a model call was made by code that has outlived its task, so nobody can be charged for it; "
            "await that code, or submit it as a task; if it serves all users, as a library's background worker does, "
            "start it or first use the library in @app.on_startup"
        )
        _log.warning("%s", refusal)
        raise refusal
    if current_owner.get().refuses_unattributed:
        refusal = CallRefused(
            f"{reason}, and llm.refuse_unattributed is set; make the call in a task, and if it cannot be metered, "
            "between ctx.quota.reserve and settle"
        )
        _log.warning("%s", refusal)  # The client may report only a connection error.
        raise refusal
    record("gpt_unattributed_per_min")
    note("gpt_unattributed_per_min", reason)
