"""Send turns over HTTPS or gRPC.

The HTTPS client is written on a bare protocol. It must cost far less than a refusal does, or users who retry at once
would fill the harness's core before the server's.
"""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import time
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple, cast
from uuid import uuid4

from coordinator.apps.threads.calls import ThreadCalls
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError, Overloaded, QueueFull
from tools.benchmarks.overload.turn import MARK, Turn

_MARK = MARK.encode()
_CONTENT_LENGTH = re.compile(rb"content-length: (\d+)")


class Endpoint(NamedTuple):
    """Where a server listens, and the CA of its certificate."""

    host: str
    port: int
    ca: Path
    headers: str = ""
    """The lines that every turn sends there, each with its line ending."""


class Response(NamedTuple):
    """A whole response. A chunked body keeps its framing."""

    status: int
    body: bytes


class Exchange:
    """Collects one response, and notes when a turn's first token arrives."""

    def __init__(self, turn: Turn | None) -> None:
        self._turn = turn
        self._data = bytearray()
        self._status = 0
        self._length: int | None = None
        self.closes_connection = False

    def feed(self, data: bytes) -> Response | None:
        """Take the next bytes, and return the response if it is now whole."""
        self._data += data
        if not self._status:
            head, separator, body = self._data.partition(b"\r\n\r\n")
            if not separator:
                return None
            self._read_head(bytes(head).lower())
            self._data = body
        if self._turn and self._turn.first_token_s is None and _MARK in self._data:
            self._turn.first_token_s = time.monotonic()
        return Response(self._status, bytes(self._data)) if self._is_whole() else None

    def _read_head(self, head: bytes) -> None:
        self._status = int(head.split(maxsplit=2)[1])
        self.closes_connection = b"connection: close" in head
        if b"transfer-encoding: chunked" not in head:
            length = _CONTENT_LENGTH.search(head)
            self._length = int(length[1]) if length else 0

    def _is_whole(self) -> bool:
        if self._length is None:
            return self._data.endswith(b"\r\n0\r\n\r\n")
        return len(self._data) >= self._length


class _Connection(asyncio.Protocol):
    transport: asyncio.Transport
    _exchange: Exchange
    _response: asyncio.Future[Response] | None = None

    async def request(self, data: bytes, exchange: Exchange) -> Response:
        self._exchange = exchange
        self._response = asyncio.get_running_loop().create_future()
        self.transport.write(data)
        return await self._response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._response and not self._response.done():
            response = self._exchange.feed(data)
            if response:
                self._response.set_result(response)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._response and not self._response.done():
            self._response.set_exception(ConnectionResetError("connection lost"))


class HttpClient:
    """Opens as many connections as it needs. By default it keeps them, as a proxy does. It resumes no TLS session."""

    def __init__(self, endpoint: Endpoint, *, keeps_connections: bool = True) -> None:
        self._endpoint = endpoint
        self._keeps_connections = keeps_connections
        self._idle: list[_Connection] = []
        self._tls = ssl.create_default_context(cafile=endpoint.ca)
        self._tls.check_hostname = False
        # Offer what browsers do. A machine may prefer P-384, which costs the server over five times as much.
        try:
            self._tls.set_ecdh_curve("X25519")
        except ValueError, ssl.SSLError:  # An older Python cannot name it. P-256 costs about the same.
            self._tls.set_ecdh_curve("prime256v1")

    async def run(self, turn: Turn) -> None:
        """Send a turn, and note its outcome."""
        messages = [{"role": "user", "content": turn.message}]
        body = json.dumps({"model": turn.task, "stream": True, "messages": messages})
        key = uuid4().hex
        headers = f"X-Thread-Id: {key}\r\nIdempotency-Key: {key}\r\n{self._endpoint.headers}"
        request = _encode("/v1/chat/completions", secret=turn.user.secret, body=body, headers=headers)
        while True:
            try:
                response = await self._send(request, Exchange(turn))
            except OSError as error:
                turn.failure = repr(error)
                return
            if response.status != HTTPStatus.TOO_MANY_REQUESTS:
                break
            turn.refusals += 1
            if time.monotonic() >= turn.retry_until_s:
                turn.is_refused = True
                return
            turn.sent_s = time.monotonic()
        is_whole = response.body.count(_MARK) == turn.tokens and b"[DONE]" in response.body
        if response.status != HTTPStatus.OK or not is_whole:
            turn.failure = f"status {response.status}, ending in {response.body[-200:]!r}"

    async def post(self, path: str, *, secret: str = "unused", body: str = "") -> Response:
        """Send any other request. Raises OSError."""
        return await self._send(_encode(path, secret=secret, body=body), Exchange(None))

    def close(self) -> None:
        """Close the idle connections."""
        for connection in self._idle:
            connection.transport.close()

    async def _send(self, request: bytes, exchange: Exchange) -> Response:
        connection = await self._take_connection()
        try:
            response = await connection.request(request, exchange)
        except BaseException:
            connection.transport.abort()
            raise
        if self._keeps_connections and not exchange.closes_connection:
            self._idle.append(connection)
        else:
            connection.transport.close()
        return response

    async def _take_connection(self) -> _Connection:
        while self._idle:
            connection = self._idle.pop()
            if not connection.transport.is_closing():
                return connection
        loop = asyncio.get_running_loop()
        endpoint = self._endpoint
        _, connection = await loop.create_connection(_Connection, endpoint.host, endpoint.port, ssl=self._tls)
        return connection


def _encode(path: str, *, secret: str, body: str, headers: str = "") -> bytes:
    return (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {secret}\r\n{headers}"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


async def run_over_grpc(cluster: AsyncClusterClient, turn: Turn) -> None:
    """Post a turn straight to its owner, and note its outcome. Unlike `threads.post`, give up when it is refused."""
    calls = ThreadCalls(cluster.task_router, turn.user.name, retries_when_busy=False)
    tokens = 0
    try:
        try:
            outcome = await calls.post(turn.task, uuid4().hex, turn.message)
        except Overloaded, QueueFull:
            turn.refusals += 1
            turn.is_refused = True
            return
        async for value in cluster.tasks.handle(outcome.id).stream():
            tokens += str(value).count(MARK)
            if tokens and turn.first_token_s is None:
                turn.first_token_s = time.monotonic()
    except CoordinatorError as error:
        turn.failure = repr(error)
        return
    if tokens != turn.tokens:
        turn.failure = f"got {tokens} of {turn.tokens} tokens"
