"""The SOCKS5 server (RFC 1928) through which a browser makes all its connections.

SOCKS leaves name resolution to the proxy, carries every protocol alike, and has no error page that could be taken for a
site's content.
"""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import TYPE_CHECKING

from cachetools import LRUCache

from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.sdk.browser.network import Network
from worker_agent.sdk.errors import UrlRefused
from worker_agent.sdk.throttling.payers import MB, Account

if TYPE_CHECKING:
    from playwright.async_api import ProxySettings

CONNECTIONS_MAX = 160
"""Limits the file descriptors of one user's pages. Chromium uses up to 128 for HTTP."""
RESOLVER_THREADS_MAX = 8
"""A page can name hosts that resolve slowly, so users do not share these threads."""
HANDSHAKE_TIMEOUT_S = 10.0
CHUNK_BYTES = 1 << 16

_NO_AUTHENTICATION = b"\x05\x00"
_CONNECT = b"\x05\x01\x00"
_IPV4, _NAME, _IPV6 = 1, 3, 4
_SUCCEEDED, _NOT_ALLOWED, _UNREACHABLE = 0, 2, 4


class Proxy:
    """Serves one browser context, or the browser's own requests."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.account: Account | None = None
        """The user who is charged for the traffic."""
        self.failures: LRUCache[tuple[str, int], UrlRefused | OSError] = LRUCache(CONNECTIONS_MAX)
        """Why the last connection to a host and port failed. Chromium reports the same error for every reason."""
        self._server: asyncio.Server | None = None
        self._resolver = ThreadPoolExecutor(RESOLVER_THREADS_MAX, thread_name_prefix="browser-dns")
        self._tasks = BackgroundTasks()
        self._clients: set[asyncio.StreamWriter] = set()

    async def start(self) -> ProxySettings:
        """Listen on a loopback port, and return the settings for Playwright."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, start_serving=False)
        await self._server.start_serving()  # Only now, so that `close` finds the socket if this is cancelled.
        # "<-loopback>" removes Chromium's built-in exception for loopback and link-local addresses.
        return {"server": f"socks5://127.0.0.1:{self._server.sockets[0].getsockname()[1]}", "bypass": "<-loopback>"}

    async def close(self) -> None:
        """Stop listening and end all connections. Idempotent."""
        if self._server:
            self._server.close()
        for client in self._clients:
            client.transport.abort()
        await self._tasks.close()
        self._resolver.shutdown(wait=False, cancel_futures=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._clients) >= CONNECTIONS_MAX:
            self.network.refusal(f"the pages of one user may not have more than {CONNECTIONS_MAX} connections")
            writer.close()
        elif self._server and self._server.is_serving():
            self._clients.add(writer)
            self._tasks.spawn(self._serve(reader, writer))
        else:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, ValueError):
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    target = await _read_request(reader, writer)
                try:
                    remote_reader, remote_writer = await self.network.connect(*target, self._resolver)
                except (UrlRefused, OSError) as error:
                    self.failures[target] = error
                    writer.write(_reply(_NOT_ALLOWED if isinstance(error, UrlRefused) else _UNREACHABLE))
                    return
                self.failures.pop(target, None)
                try:
                    writer.write(_reply(_SUCCEEDED))
                    await asyncio.gather(
                        _copy(reader, remote_writer, self.account), _copy(remote_reader, writer, self.account)
                    )
                finally:
                    remote_writer.transport.abort()
        finally:
            self._clients.remove(writer)


async def _read_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> tuple[str, int]:
    """Return the lowercase host and the port of a CONNECT request. Raises ValueError or EOFError for anything else."""
    version, methods = await reader.readexactly(2)
    if version != 5:
        raise ValueError("not SOCKS5")
    await reader.readexactly(methods)
    writer.write(_NO_AUTHENTICATION)
    request = await reader.readexactly(4)
    if not request.startswith(_CONNECT) or request[3] not in (_IPV4, _NAME, _IPV6):
        raise ValueError("not a CONNECT request")
    if request[3] == _NAME:
        host = (await reader.readexactly(ord(await reader.readexactly(1)))).decode("ascii")
    else:
        host = str(ip_address(await reader.readexactly(4 if request[3] == _IPV4 else 16)))
    return host.lower().strip("[]"), int.from_bytes(await reader.readexactly(2))


def _reply(status: int) -> bytes:
    return bytes([5, status, 0, _IPV4]) + bytes(6)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, account: Account | None) -> None:
    """Copy until the end, and then close `writer`, which also ends the copy in the other direction."""
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
            if account:
                account.charge("network_mb", len(data) / MB)
                await account.wait("network_mb")
