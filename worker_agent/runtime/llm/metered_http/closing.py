"""Keep the connections of a closed httpx client until its stopped calls have been read.

Many apps close their client as the handler unwinds, and Pydantic AI closes one after each request. The client still
counts as closed at once. Only its transport waits, in the background.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import Context, ContextVar
from functools import wraps
from typing import Any

from worker_agent.runtime.llm.metered_http.charge import Charge

current_charge: ContextVar[Charge | None] = ContextVar("charge", default=None)
"""The `Charge` of the request that this asyncio task or thread sends, if it `is_read_to_end`; otherwise None."""

_transports: dict[Future[None], object] = {}
"""The httpx transport of each running call that `is_read_to_end`, keyed by the call's `Charge.released`."""
_closings: set[asyncio.Task[None]] = set()


def defer_closing(library: Any) -> None:
    """Patch the standard transports of httpx or httpx2 to close only after the meter has read their replies."""
    transport = library.AsyncHTTPTransport
    transport.handle_async_request = _noting(transport.handle_async_request)
    transport.aclose = _deferred(transport.aclose)
    transport.__aexit__ = _deferred(transport.__aexit__)

    blocking = library.HTTPTransport
    blocking.handle_request = _noting_blocking(blocking.handle_request)
    blocking.close = _deferred_blocking(blocking.close)
    blocking.__exit__ = _deferred_blocking(blocking.__exit__)


def _note_use(transport: object) -> None:
    charge = current_charge.get()
    if charge is None:
        return
    charge.is_client_closed = lambda: False  # Closing the client can no longer make the call fail.
    _transports[charge.released] = transport  # A redirect replaces it.
    charge.released.add_done_callback(lambda released: _transports.pop(released, None))


def _calls_on(transport: object) -> list[Future[None]]:
    return [released for released, each in _transports.copy().items() if each is transport]


def _noting(handle: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(handle)
    async def noted(self: object, request: object) -> Any:
        _note_use(self)
        return await handle(self, request)

    return noted


def _noting_blocking(handle: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(handle)
    def noted(self: object, request: object) -> Any:
        _note_use(self)
        return handle(self, request)

    return noted


def _deferred(close: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(close)
    async def close_when_unused(self: object, *arguments: object, **options: object) -> None:
        calls = _calls_on(self)

        async def finish() -> None:
            try:
                for released in calls:
                    await asyncio.wrap_future(released)
            finally:
                await close(self, *arguments, **options)

        if calls:
            closing = asyncio.create_task(finish(), context=Context())
            _closings.add(closing)
            closing.add_done_callback(_closings.discard)
        else:
            await finish()

    return close_when_unused


def _deferred_blocking(close: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(close)
    def close_when_unused(self: object, *arguments: object, **options: object) -> None:
        calls = _calls_on(self)

        def finish() -> None:
            wait(calls)
            close(self, *arguments, **options)

        if calls:
            threading.Thread(target=finish, name="model client", daemon=True).start()
        else:
            finish()

    return close_when_unused
