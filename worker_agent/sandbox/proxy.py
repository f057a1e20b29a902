"""The proxy through which a sandbox or a browser makes all its connections. It speaks HTTP and SOCKS5 (RFC 1928).

Most programs know only HTTP proxies. The browser uses SOCKS, which has no error page that could be taken for a site's
content. Both leave name resolution to the proxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from cachetools import LRUCache

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.sandbox.network import HostRefused, Network

CONNECTIONS_MAX = 160
"""Limits the file descriptors of one user. Chromium uses up to 128 for HTTP."""
RESOLVER_THREADS_MAX = 8
"""A client can name hosts that resolve slowly, so users do not share these threads."""
HANDSHAKE_TIMEOUT_S = 10.0
CHUNK_BYTES = 1 << 16
CONNECTION_COST_BYTES = 4096
"""Counted for each connection, so that the user's rate also limits how many there are."""

_SOCKS, _NO_AUTHENTICATION, _CONNECT = b"\x05", b"\x05\x00", b"\x05\x01\x00"
_IPV4, _NAME, _IPV6 = 1, 3, 4
_SUCCEEDED, _NOT_ALLOWED, _UNREACHABLE = 0, 2, 4

Charge = Callable[[int], Awaitable[None]]
"""Counts bytes for a user, and returns once the user is within the rate."""
Gate = Callable[[], Awaitable[None]]
"""Returns when the sandbox may reach the network. Raises ConnectionError if it never will again."""


class _Request(NamedTuple):
    host: str
    port: int
    is_socks: bool = False
    head: bytes = b""
    """What to send first. It is empty for a tunnel."""


class Proxy:
    """Serves one sandbox or browser context, so its socket identifies the user."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.charges: list[Charge] = []
        """One for each of the user's attempts that uses the proxy. The newest pays."""
        self.gate: Gate | None = None
        self.failures: LRUCache[tuple[str, int], HostRefused | OSError] = LRUCache(CONNECTIONS_MAX)
        """Why the last connection to a host and port failed. Chromium reports the same error for every reason."""
        self._server: asyncio.Server | None = None
        self._resolver = ThreadPoolExecutor(RESOLVER_THREADS_MAX, thread_name_prefix="proxy-dns")
        self._tasks = BackgroundTasks()
        self._clients: set[asyncio.StreamWriter] = set()
        self._uncharged_bytes = 0
        self._charging = asyncio.Lock()

    async def start(self, listener: socket.socket | None = None) -> int:
        """Serve on a bound socket, or else on a free loopback port. Return the port."""
        listener = listener or socket.create_server(("127.0.0.1", 0))
        self._server = await asyncio.start_server(self._accept, sock=listener, start_serving=False)
        await self._server.start_serving()  # Only now, so that `close` finds the socket if this is cancelled.
        return int(self._server.sockets[0].getsockname()[1])

    @contextlib.contextmanager
    def charging(self, charge: Charge | None) -> Iterator[None]:
        """Add to `charges` during a block."""
        self.charges += [charge] if charge else []
        try:
            yield
        finally:
            if charge:
                self.charges.remove(charge)

    async def close(self) -> None:
        """Stop listening and end all connections. Idempotent."""
        if self._server:
            self._server.close()
        for client in self._clients:
            client.transport.abort()
        await self._tasks.close()
        self._resolver.shutdown(wait=False, cancel_futures=True)

    async def close_when(self, event: asyncio.Event) -> None:
        """Close once an event is set, or this call is cancelled."""
        try:
            await event.wait()
        finally:
            await self.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._clients) >= CONNECTIONS_MAX:
            self.network.refusal(f"one user may not have more than {CONNECTIONS_MAX} connections through the proxy")
            writer.close()
        elif self._server and self._server.is_serving():
            self._clients.add(writer)
            self._tasks.spawn(self._serve(reader, writer))
        else:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ignored = OSError, EOFError, ValueError, asyncio.LimitOverrunError
        try:
            with contextlib.closing(writer), contextlib.suppress(*ignored):
                await self._count(CONNECTION_COST_BYTES)
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    first = await reader.readexactly(1)
                    request = await (_read_socks(reader, writer) if first == _SOCKS else _read_http(first, reader))
                target = request.host, request.port
                await self._pass_gate()
                try:
                    remote_reader, remote_writer = await self.network.connect(*target, self._resolver)
                except (HostRefused, OSError) as error:
                    self.failures[target] = error
                    writer.write(_reply(request, error))
                    return
                self.failures.pop(target, None)
                try:
                    await self._pass_gate()
                    writer.write(_reply(request, None))
                    remote_writer.write(request.head)
                    await self._count(len(request.head))
                    await asyncio.gather(self._copy(reader, remote_writer), self._copy(remote_reader, writer))
                finally:
                    remote_writer.transport.abort()
        finally:
            self._clients.remove(writer)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy until the end, and then close `writer`, which also ends the copy in the other direction."""
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
                await self._pass_gate()
                writer.write(data)
                await writer.drain()
                await self._count(len(data))

    async def _pass_gate(self) -> None:
        if self.gate:
            await self.gate()

    async def _count(self, size_bytes: int) -> None:
        """Charge in whole chunks, because each charge is a message to the worker."""
        self._uncharged_bytes += size_bytes
        async with self._charging:  # All connections wait while the user is over the rate.
            if self._uncharged_bytes >= CHUNK_BYTES and self.charges:
                size_bytes, self._uncharged_bytes = self._uncharged_bytes, 0
                with contextlib.suppress(CoordinatorError):  # That attempt has ended.
                    await self.charges[-1](size_bytes)


async def _read_socks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> _Request:
    """Read a CONNECT request after its first byte. Raises ValueError or EOFError for anything else."""
    await reader.readexactly(ord(await reader.readexactly(1)))
    writer.write(_NO_AUTHENTICATION)
    request = await reader.readexactly(4)
    if not request.startswith(_CONNECT) or request[3] not in (_IPV4, _NAME, _IPV6):
        raise ValueError("not a CONNECT request")
    if request[3] == _NAME:
        host = (await reader.readexactly(ord(await reader.readexactly(1)))).decode("ascii")
    else:
        host = str(ip_address(await reader.readexactly(4 if request[3] == _IPV4 else 16)))
    return _Request(host.lower().strip("[]"), int.from_bytes(await reader.readexactly(2)), is_socks=True)


async def _read_http(first: bytes, reader: asyncio.StreamReader) -> _Request:
    """Read the head of a CONNECT request, or of one with an http:// URL. Raises ValueError for anything else."""
    line, *headers = (first + await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")[:-2]
    method, target, version = line.decode("ascii").split(" ")
    url = urlsplit(f"http://{target}" if method == "CONNECT" else target)
    if url.scheme != "http" or not url.hostname:
        raise ValueError("not a request for a proxy")
    if method == "CONNECT":
        return _Request(url.hostname, url.port or 443)
    # The rest is copied unread, so the connection must not be reused: the next request could be for another host.
    headers = [each for each in headers if not each.lower().startswith((b"proxy-", b"connection:"))]
    is_upgrade = any(each.lower().startswith(b"upgrade:") for each in headers)
    line = f"{method} {url.path or '/'}{'?' if url.query else ''}{url.query} {version}".encode()
    lines = line, *headers, b"Connection: upgrade, close" if is_upgrade else b"Connection: close", b"", b""
    return _Request(url.hostname, url.port or 80, head=b"\r\n".join(lines))


def _reply(request: _Request, error: HostRefused | OSError | None) -> bytes:
    is_refused = isinstance(error, HostRefused)
    if request.is_socks:
        return bytes([5, _NOT_ALLOWED if is_refused else _UNREACHABLE if error else _SUCCEEDED, 0, _IPV4]) + bytes(6)
    if not error:
        return b"" if request.head else b"HTTP/1.1 200 OK\r\n\r\n"
    body = f"{error if is_refused else f'cannot connect to {request.host}'}\n".encode()
    status = b"403 Forbidden" if is_refused else b"502 Bad Gateway"
    return b"HTTP/1.1 %b\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)
