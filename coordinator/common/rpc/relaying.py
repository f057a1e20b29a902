"""Carry a TCP connection over LinkService.Relay. Both of its ends use this."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

READ_BYTES = 32 << 10
"""Maximum bytes read from the socket per relayed message. That fits one frame of a worker-to-worker connection."""


@asynccontextmanager
async def loopback_port(accept: Callable[[asyncio.StreamReader, asyncio.StreamWriter], None]) -> AsyncIterator[str]:
    """Listen on a free port, and yield its address. Connections stay open afterwards, for the calls in progress."""
    loop = asyncio.get_running_loop()
    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    (listener,) = server.sockets
    with closing(server):
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            # A channel that has just failed dials again at once. This loop leaks a connection if the server closes
            # between accepting it and creating its transport (CPython issue 109564), so let those arrive first.
            if isinstance(loop, asyncio.SelectorEventLoop):
                loop.remove_reader(listener.fileno())
                await asyncio.sleep(0)


async def copy_both_ways(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    messages: AsyncIterable[Any],
    send: Callable[[bytes], Awaitable[None]],
) -> None:
    """Copy between a socket and a call until either ends, and close the socket."""

    async def to_call() -> None:
        while data := await reader.read(READ_BYTES):
            await send(data)

    async def to_socket() -> None:
        async for message in messages:
            writer.write(message.data)
            await writer.drain()

    directions = [asyncio.create_task(to_call()), asyncio.create_task(to_socket())]
    with closing(writer):
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in directions:
                each.cancel()
            await asyncio.gather(*directions, return_exceptions=True)
