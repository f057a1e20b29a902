"""Meter the calls of any model client, by wrapping `send` in the HTTP libraries that they are built on.

The classes are patched, so it does not matter when a client was created or who shares it.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from worker_agent.sdk.llm.exchange import Exchange
from worker_agent.sdk.llm.formats import OPERATIONS, describe
from worker_agent.sdk.metering.attribution import already_metered, current_meter, is_metered, watch_queues
from worker_agent.sdk.metrics import note, record

_METERED = re.compile(f"/({'|'.join(OPERATIONS)})/?$")
_UNMETERED = re.compile(
    r"/(batches|videos|realtime|live|fine_tuning|evals|threads|containers|vector_stores|sessions|decisions)(?:/|$)"
)
"""What else the openai and anthropic clients can be billed for."""
_OTHER_APIS = re.compile(r"(?::|/model/.*/)((?:stream)?(?:rawPredict|generateContent)|invoke|converse)", re.IGNORECASE)
_SOCKETS = re.compile(r"/v1/(realtime|live|responses)\b|/openai/(realtime)\b")

proxy_ports: set[int] = set()
"""The loopback ports of this process's proxies, which meter what they receive."""
_log = logging.getLogger(__name__)


@cache
def meter_clients() -> None:
    """Patch the libraries that are imported now or later."""
    watch_queues()
    sys.meta_path.insert(0, _PatchingFinder())
    for name, patch in _PATCHES.items():
        if module := sys.modules.get(name):
            patch(module)


def _patch_http(library: Any) -> None:
    send, send_blocking = library.AsyncClient.send, library.Client.send

    @wraps(send)
    async def metered(self: Any, request: Any, **options: Any) -> Any:
        if not (exchange := _exchange(request)):
            return await send(self, request, **options)
        with already_metered():  # A transport may pass it to another client.
            return await exchange.send(request, partial(send, self, request, **options))

    @wraps(send_blocking)
    def metered_blocking(self: Any, request: Any, **options: Any) -> Any:
        if not (exchange := _exchange(request)):
            return send_blocking(self, request, **options)
        with already_metered():
            return exchange.send_blocking(request, partial(send_blocking, self, request, **options))

    library.AsyncClient.send, library.Client.send = metered, metered_blocking


def _patch_websockets(module: Any) -> None:
    send_request = module.ClientProtocol.send_request

    @wraps(send_request)
    def counted(self: Any, request: Any) -> None:
        if found := _SOCKETS.search(request.path):
            _count_unmetered(f"the {found[1] or found[2]} API over a WebSocket cannot be metered")
        send_request(self, request)

    module.ClientProtocol.send_request = counted


_PATCHES: dict[str, Callable[[Any], None]] = {
    "httpx": _patch_http,
    "httpx2": _patch_http,
    "websockets.client": _patch_websockets,
}


class _PatchingFinder:
    """Patches a library when the app imports it. Importing them all would slow the start of every process."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _PATCHES:
            return None
        specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        if spec := next(filter(None, specs), None):
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_patch(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    _PATCHES[name](module)

            loader.exec_module = execute_and_patch
        return spec


def _exchange(request: Any) -> Exchange | None:
    """Return what meters an HTTP request, or None if it is to pass. Raises CallRefused."""
    url = request.url
    if request.method != "POST" or is_metered.get() or (url.port in proxy_ports and url.host == "127.0.0.1"):
        return None
    is_sdk = "x-stainless-lang" in request.headers  # The generator of both clients, and of some that call no model.
    if not (found := _METERED.search(url.path)):
        if other := _OTHER_APIS.search(url.path) or (is_sdk and _UNMETERED.search(url.path)):
            _count_unmetered(f"the {other[1]} API cannot be metered")
        return None
    api, body = found[1], _fields(request)
    # Many services have a path such as /messages.
    if body is None or not ("model" in body or (is_sdk and api != "messages")):
        if is_sdk and body is None:
            _count_unmetered(f"a request to {api} has an unreadable body")
        return None
    if not (meter := current_meter()):
        _count_unmetered("it was made by a batch handler, a hook or other code that serves no single user")
        return None
    origin = f"{url.scheme}://{url.netloc.decode()}{url.path[: found.start()]}"
    reply_tokens, size = meter.resources.settings.llm.reply_tokens_max, int(request.headers.get("content-length", 0))
    return Exchange(meter, describe(api, origin, body, reply_tokens, size))


def _fields(request: Any) -> dict[str, Any] | None:
    """Return the fields of a JSON body or a form, without files."""
    if (parts := getattr(request.stream, "fields", None)) is not None:
        fields = {part.name: part.value for part in parts if isinstance(getattr(part, "value", None), str)}
        return fields | ({"n": int(fields["n"])} if fields.get("n", "").isdecimal() else {}) | {"stream": None}
    try:
        body = json.loads(request.content)
    except (ValueError, RuntimeError):  # The second is for a body that is a stream.
        return None
    return body if isinstance(body, dict) else None


def _count_unmetered(reason: str) -> None:
    record("gpt_unmetered_per_min")
    note("gpt_unmetered_per_min", reason)
    _log.warning("a model call is not charged to any quota: %s; charge it with ctx.quota.reserve", reason)
