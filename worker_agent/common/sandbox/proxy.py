"""The proxy through which a sandbox or a browser makes all its connections."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from cachetools import LRUCache

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.common.sandbox.handshake import ProxyRequest, failure_reply, read_request, success_reply
from worker_agent.common.sandbox.network import HostRefused, Network

CONNECTIONS_MAX = 160
"""Maximum open connections per proxy, which bounds one user's file descriptors. Chromium uses up to 128 for HTTP."""
RESOLVER_THREADS_MAX = 8
"""Maximum DNS lookup threads per proxy. Users do not share them, since a client can name hosts that resolve slowly."""
HANDSHAKE_TIMEOUT_S = 10.0
CHUNK_BYTES = 1 << 16
CONNECTION_COST_BYTES = 4096
"""Bytes charged for opening a connection, so that a user's bandwidth limit also limits the connection rate."""

Charge = Callable[[int], Awaitable[None]]
"""A callback that charges bytes to a user's bandwidth limit, and waits until the user is within the limit."""
Gate = Callable[[], Awaitable[None]]
"""A callback that waits until the sandbox may use the network. Raises ConnectionError if it never may again."""


class Proxy:
    """An HTTP and SOCKS5 proxy for one sandbox or browser context. All traffic on its socket belongs to one user."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.charges: list[Charge] = []
        """Callbacks that charge traffic to the user's bandwidth limit, one per task attempt using the proxy.

        They are ordered oldest first, and all traffic is reported to the last one.
        """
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
        """Register `charge`, if given, as the callback that meters traffic for the duration of a `with` block."""
        if charge:
            self.charges.append(charge)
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
        # A client that disconnects or sends nonsense only loses its connection.
        ignored = OSError, EOFError, ValueError, asyncio.LimitOverrunError
        try:
            with contextlib.closing(writer), contextlib.suppress(*ignored):
                await self._count(CONNECTION_COST_BYTES)
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    request = await read_request(reader, writer)
                await self._relay(request, reader, writer)
        finally:
            self._clients.remove(writer)

    async def _relay(self, request: ProxyRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Connect, answer the client, and copy in both directions."""
        target = (request.host, request.port)
        await self._pass_gate()
        try:
            remote_reader, remote_writer = await self.network.connect(request.host, request.port, self._resolver)
        except (HostRefused, OSError) as error:
            self.failures[target] = error
            writer.write(failure_reply(request, error))
            return
        self.failures.pop(target, None)
        try:
            await self._pass_gate()  # It may have closed while we connected.
            writer.write(success_reply(request))
            remote_writer.write(request.head)
            await self._count(len(request.head))
            await asyncio.gather(self._copy(reader, remote_writer), self._copy(remote_reader, writer))
        finally:
            remote_writer.transport.abort()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy until the end, and then close `writer`, which also ends the copy in the other direction."""
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while True:
                data = await reader.read(CHUNK_BYTES)
                if not data or writer.is_closing():
                    return
                await self._pass_gate()
                writer.write(data)
                await writer.drain()
                await self._count(len(data))

    async def _pass_gate(self) -> None:
        if self.gate:
            await self.gate()

    async def _count(self, size_bytes: int) -> None:
        """Count traffic against the user's bandwidth limit, waiting while the user is over it.

        Bytes are reported only once CHUNK_BYTES have accumulated, because each report is a message to the worker.
        """
        self._uncharged_bytes += size_bytes
        async with self._charging:  # All connections wait while the user is over the rate.
            if self._uncharged_bytes >= CHUNK_BYTES and self.charges:
                due_bytes = self._uncharged_bytes
                self._uncharged_bytes = 0
                with contextlib.suppress(CoordinatorError):  # That attempt has ended.
                    await self.charges[-1](due_bytes)
