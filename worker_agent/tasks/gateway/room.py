"""Limit how many large bodies are being parsed and submitted at once.

The listener counts a buffered body once. On its way to storage it exists about eight times: parsed, as a message, as
the task's arguments in text and in bytes, in the router's queue, in a request, on the wire, and at its owner. Those
copies last only until it is stored, so a body that has no room waits for it, and is not refused.

A request takes room only after its whole body has arrived, and returns it before it waits for a reply. So neither a
slow sender nor a slow task keeps any.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from aiohttp import web
from aiohttp.typedefs import Handler

SMALL_BYTES_MAX = 64 << 10
"""The largest body that needs no room, so that ordinary requests never wait behind large ones."""
USER_BYTES_MAX = 4 << 20
"""The bodies in progress for one user. With their copies, they take 32 MiB."""
TOTAL_BYTES_MAX = 64 << 20
"""Those for all users. It is over twice the largest body, so that one user always leaves room for another."""

TOKEN_USER = web.RequestKey("token_user", str)
"""The user of an authorized request's token. It is missing for a service token."""


class _Budget:
    """A number of bytes that are lent in the order of asking. More than all of them are lent to one holder alone."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._held_bytes = 0
        self._queue = asyncio.Lock()
        self._was_freed = asyncio.Event()

    @asynccontextmanager
    async def hold(self, size_bytes: int) -> AsyncIterator[None]:
        async with self._queue:
            while self._held_bytes and self._held_bytes + size_bytes > self._bytes_max:
                self._was_freed.clear()
                await self._was_freed.wait()
            self._held_bytes += size_bytes
        try:
            yield
        finally:
            self._held_bytes -= size_bytes
            self._was_freed.set()


class BodyRoom:
    """One gateway's room for large bodies. It is shared by user, so a service's users do not wait for each other."""

    def __init__(self) -> None:
        self._total = _Budget(TOTAL_BYTES_MAX)
        self._by_user: WeakValueDictionary[str, _Budget] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, user: str, size_bytes: int) -> AsyncIterator[None]:
        """Wait until there is room for a body, and keep it while the block runs."""
        of_user = self._by_user.setdefault(user, _Budget(USER_BYTES_MAX))
        # In this order, so that only a user's share of a flood is ahead of other users.
        async with of_user.hold(size_bytes), self._total.hold(size_bytes):
            yield


_ROOM = web.AppKey("room", BodyRoom)
_HELD = web.RequestKey("held_room", AsyncExitStack)


def provide_room(application: web.Application) -> None:
    """Let an application's handlers call `take_room`. They lose it when their response begins, or when they end."""

    @web.middleware
    async def return_at_end(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        finally:
            await return_room(request)

    async def return_at_response(request: web.Request, response: web.StreamResponse) -> None:
        await return_room(request)

    application[_ROOM] = BodyRoom()
    application.middlewares.append(return_at_end)
    application.on_response_prepare.append(return_at_response)


async def take_room(request: web.Request, size_bytes: int) -> None:
    """Wait until an authorized request's body, which has arrived in full, may be parsed and submitted."""
    if size_bytes <= SMALL_BYTES_MAX:
        return
    user = request.get(TOKEN_USER) or request.query.get("user", "")
    held = request.setdefault(_HELD, AsyncExitStack())
    await held.enter_async_context(request.app[_ROOM].hold(user, size_bytes))


async def return_room(request: web.Request) -> None:
    """Give up a request's room, if it has any. Call it before waiting for a task with the response not yet begun."""
    held = request.get(_HELD)
    if held is not None:
        await held.aclose()
