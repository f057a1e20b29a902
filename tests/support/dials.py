"""Observe a gRPC channel's attempts to connect."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from coordinator.common.config.addresses import split_address

QUIET_S = 2.0
"""Longer than a channel's interval between attempts."""
DIALS_MAX = 15


@asynccontextmanager
async def refusing_server(address: str = "127.0.0.1:0") -> AsyncIterator[tuple[str, Callable[[], Awaitable[None]]]]:
    """Close every connection at once. Yield the bound address, and a function that waits for the attempts to stop."""
    dialled = asyncio.Event()

    def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialled.set()
        writer.close()

    async def wait_until_dials_stop() -> None:
        for _ in range(DIALS_MAX):
            dialled.clear()
            try:
                await asyncio.wait_for(dialled.wait(), QUIET_S)
            except TimeoutError:
                return
        raise AssertionError(f"still dialled after {DIALS_MAX} attempts")

    host, port = split_address(address)
    async with await asyncio.start_server(refuse, host, port) as server:
        yield f"{host}:{server.sockets[0].getsockname()[1]}", wait_until_dials_stop
