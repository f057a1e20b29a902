"""Measure a task's traffic: on blocking sockets, with or without TLS, and in the common asyncio clients.

An event loop's transport does not know whose data it carries, because connections are pooled. So each asyncio client
is measured where the task takes or hands over data. A task that waits there fills the buffers, and TCP slows the peer.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from functools import partial, wraps
from typing import Any

from worker_agent.sdk.imports import patch_on_import
from worker_agent.sdk.throttling.files import size_of
from worker_agent.sdk.throttling.payers import (
    CHUNK_BYTES,
    asking_for_connection,
    charge,
    current_payer,
    pay,
    pay_blocking,
    pay_owed,
)

NETWORK = "network_mb"


def measure_network() -> None:
    """Patch the standard library, and the clients that are imported now or later. Call it once."""
    _wrap(socket.socket, _blocking, "recv", "recv_into", "recvfrom", "recvfrom_into", "send", "sendto")
    _wrap(socket.socket, _blocking_in_chunks, "sendall")
    _wrap(ssl.SSLSocket, _blocking, "read", "write", "send")  # Its other methods call these.
    _wrap(ssl.SSLSocket, _blocking_in_chunks, "sendall")
    _wrap(asyncio, _measured_streams, "open_connection")
    _patch_reader(_Reader, "readuntil", "readexactly")
    patch_on_import(
        {
            "httpcore": _patch_httpcore,
            "httpcore2": _patch_httpcore,
            "aiohttp.streams": lambda module: _patch_reader(module.StreamReader, "readuntil", "readany", "readchunk"),
            "aiohttp.http_writer": lambda module: _wrap(module.StreamWriter, _sending, "write", "write_eof"),
            "aiohttp.connector": _patch_connector,
            "aiohttp": lambda module: _wrap(module.ClientResponse, _receiving_headers, "start"),
            "urllib3.connectionpool": _patch_urllib3,
            "websockets.asyncio.connection": _patch_websockets,
        }
    )


def _wrap(owner: object, wrapper: Callable[[Any], Any], *names: str) -> None:
    for name in names:
        setattr(owner, name, wraps(original := getattr(owner, name))(wrapper(original)))


def _chunks(data: Any) -> Iterator[Any]:
    return (data[start : start + CHUNK_BYTES] for start in range(0, len(data) or 1, CHUNK_BYTES))


def _is_measured(connection: socket.socket) -> bool:
    """A socket that does not block belongs to an event loop. With HTTP/2, one thread receives for all."""
    return (
        current_payer() is not None
        and connection.getblocking()
        and connection.family in (socket.AF_INET, socket.AF_INET6)
        and not (isinstance(connection, ssl.SSLSocket) and connection.selected_alpn_protocol() == "h2")
    )


def _blocking(transfer: Any) -> Any:
    def measured(self: socket.socket, *arguments: Any, **options: Any) -> Any:
        result = transfer(self, *arguments, **options)
        if _is_measured(self):
            pay_blocking(NETWORK, size_of(result))
        return result

    return measured


def _blocking_in_chunks(send_all: Any) -> Any:
    def measured(self: socket.socket, data: Any, flags: int = 0) -> None:
        if not _is_measured(self):
            send_all(self, data, flags)
            return
        for chunk in _chunks(memoryview(data).cast("B")):
            send_all(self, chunk, flags)
            if not isinstance(self, ssl.SSLSocket):  # That calls `send`.
                pay_blocking(NETWORK, len(chunk))

    return measured


def _receiving(receive: Any) -> Any:
    async def measured(*arguments: Any, **options: Any) -> Any:
        await pay_owed(NETWORK)  # First, because a cancellation must not lose data.
        charge(NETWORK, size_of(result := await receive(*arguments, **options)))
        return result

    return measured


def _sending(send: Any) -> Any:
    async def measured(self: object, *arguments: Any, **options: Any) -> Any:
        result = await send(self, *arguments, **options)  # First, so that concurrent messages keep their order.
        if arguments and isinstance(arguments[0], bytes | bytearray | memoryview | str):
            await pay(NETWORK, len(arguments[0]))
        return result

    return measured


def _patch_reader(reader: Any, *names: str) -> None:
    read_all = reader.read
    _wrap(reader, _receiving, "read", *names)
    read_some = reader.read

    async def read(self: object, n: int = -1) -> Any:
        return await (read_all if n < 0 else read_some)(self, n)  # Reading all calls the other methods.

    reader.read = read


class _Reader(asyncio.StreamReader):
    """Only connections get this type. The base class also serves pipes, and the channel to the worker."""


class _Writer(asyncio.StreamWriter):
    def write(self, data: Any) -> None:
        super().write(data)
        charge(NETWORK, len(data))

    def writelines(self, data: Any) -> None:
        self.write(b"".join(data))

    async def drain(self) -> None:
        await pay_owed(NETWORK)
        await super().drain()


def _measured_streams(connect: Any) -> Any:
    async def measured(*arguments: Any, **options: Any) -> Any:
        reader, writer = await connect(*arguments, **options)
        reader.__class__, writer.__class__ = _Reader, _Writer
        return reader, writer

    return measured


class _Body:
    """The body of a request or response of httpx. It waits outside the client's read and write timeouts."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        parts = aiter(self._stream)
        try:
            async for part in parts:
                for chunk in _chunks(part):
                    await pay(NETWORK, len(chunk))
                    yield chunk
        finally:
            if isinstance(parts, AsyncGenerator):
                await parts.aclose()

    async def aclose(self) -> None:
        await self._stream.aclose()


def _charge_headers(headers: Iterable[tuple[bytes, bytes]]) -> None:
    charge(NETWORK, sum(len(name) + len(value) for name, value in headers))


def _receiving_headers(start: Any) -> Any:
    async def measured(self: Any, *arguments: Any, **options: Any) -> Any:
        result = await start(self, *arguments, **options)
        _charge_headers(self.raw_headers)
        return result

    return measured


def _asking(is_exhausted: Callable[[Any], bool], take: Any) -> Any:
    def ask(self: object, *arguments: Any, **options: Any) -> Any:
        with asking_for_connection(self, is_exhausted):
            return take(self, *arguments, **options)

    async def ask_async(self: object, *arguments: Any, **options: Any) -> Any:
        with asking_for_connection(self, is_exhausted):
            return await take(self, *arguments, **options)

    return ask_async if inspect.iscoroutinefunction(take) else ask


def _patch_connector(module: Any) -> None:
    _wrap(module.BaseConnector, partial(_asking, lambda pool: bool(pool._waiters)), "connect")


def _patch_urllib3(module: Any) -> None:
    _wrap(module.HTTPConnectionPool, partial(_asking, lambda pool: pool.block), "_get_conn")


def _patch_httpcore(module: Any) -> None:
    def measuring(send: Any) -> Any:
        async def measured(self: object, request: Any) -> Any:
            if not current_payer():
                return await send(self, request)
            request.stream = _Body(request.stream)
            response = await send(self, request)
            _charge_headers((*request.headers, *response.headers))
            response.stream = _Body(response.stream)
            return response

        return measured

    _wrap(module.AsyncConnectionPool, measuring, "handle_async_request")
    asking = partial(_asking, lambda pool: any(each.connection is None for each in list(pool._requests)))
    _wrap(module.AsyncConnectionPool, asking, "handle_async_request")
    _wrap(module.ConnectionPool, asking, "handle_request")


def _patch_websockets(module: Any) -> None:
    _wrap(module.Connection, _receiving, "recv")
    _wrap(module.Connection, _sending, "send")
