"""Serve an aiohttp application to untrusted callers. Every HTTP port uses this.

Nothing is decompressed, and `HttpConnection` limits each connection. This module limits their number, in two groups:

- A new connection is *anonymous*. If there are too many, it displaces the oldest, so strangers cannot fill the port.
- It is *kept* once a request on it is admitted. If there are too many, the port dismisses an idle one, or else one
  whose request is queued. Failing both, it refuses the new request. A dismissed connection is anonymous again.

Invariant: an admitted request is never closed to make room. A queued one has done nothing yet, and is refused.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass

from aiohttp import web
from aiohttp.typedefs import Handler

from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import InvalidRequest, Overloaded, PayloadTooLarge
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.http.connection import PROGRESS_BYTES, HttpConnection, Identity
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.runtime.open_files import open_file_limit
from coordinator.common.runtime.sockets import accept_forever, listen

BACKLOG = 4_096
ANONYMOUS_MAX = 512
CALLER_BODY_BYTES_MAX = 64 << 20
"""The buffered bodies of one caller's open requests, and of their responses."""
PORT_BODY_BYTES_MAX = 8 * CALLER_BODY_BYTES_MAX
"""Those of all callers, since anybody may be able to sign up. Small requests go on regardless."""
USER_REQUESTS_MAX = 320
"""The open and queued requests of an end user, who is not trusted. Each connection takes 50 KB with TLS."""
USER_KEPT_MAX = 64
"""An end user's connections that stay open after their response. One that has had a large body takes 500 KB."""
USER_READ_AHEAD_COPIES = 3
"""With TLS, the transport's buffers take twice as much again as the part of a body that is read ahead."""
PAUSE_S = 0.04
"""The pause after 10 ms of work during a flood. A heartbeat needs many loop iterations, so most must be short."""
LINGER_S = 2.0
"""How long a refused body may keep arriving. Closing sooner could reset the connection before the refusal is read."""
LINGERING_MAX = 16
"""How many refused bodies may keep arriving at once. Each takes over a megabyte of buffers with TLS."""
LAST_REQUEST_S = 1.0
"""How long a closing or full port waits for one more request on a connection. It may already be on its way."""
CLOSE_POLL_S = 0.01
EXEMPTIONS_EARNED = 2
EXEMPTIONS_MAX = 128
"""Each connection that authenticates lets this many new ones pass the rate limits on anonymous floods. Those have no
priorities, so a phone call would otherwise wait behind a crowd of users who are about to be refused."""

OnRefusal = Callable[[str, str, str, str], None]
"""Receives the caller, action, reason and remote address, like `audit.refused`."""

# aiohttp logs each malformed request verbatim, which could include a token. `_serve` logs handler failures.
_protocol_log = logging.getLogger(f"{__name__}.protocol")
_protocol_log.setLevel(logging.CRITICAL)
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PortLimits:
    """What one port may take from its process."""

    kept_share: float
    """The share of the descriptor limit for kept connections."""
    anonymous_share: float
    """The same for anonymous ones, of which there are never more than `ANONYMOUS_MAX`."""
    accepts_per_s: int


PUBLIC_PORT = PortLimits(kept_share=1 / 4, anonymous_share=1 / 8, accepts_per_s=1_600)
PRIVATE_PORT = PortLimits(kept_share=0, anonymous_share=1 / 16, accepts_per_s=800)
"""For probes and scrapes, which are all anonymous."""


@dataclass(slots=True)
class _Load:
    """One caller's open requests."""

    is_end_user: bool
    requests: int = 0
    queued: int = 0
    """How many requests wait to begin or to be refused. The port can end those, so they use none of its share."""
    body_bytes: int = 0

    def read_ahead_bytes(self, request: web.Request) -> int:
        """Return what a request counts for the part of its body that the connection reads ahead of the handler."""
        if not request.body_exists:
            return 0
        size_bytes = min(request.content_length or request.client_max_size, request.client_max_size)
        return size_bytes * USER_READ_AHEAD_COPIES if self.is_end_user else size_bytes

    def describe(self, caller: str) -> str:
        """Return why the caller may not have more."""
        return f"{caller} has {self.requests} open requests with {self.body_bytes} bytes; wait for some to finish"


class HttpListener:
    """One port. Handlers call `admit_caller` once they know who is calling, and before they read a large body."""

    def __init__(
        self,
        application: web.Application,
        limits: PortLimits,
        on_refusal: OnRefusal,
        stop_timeout_s: float,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        application[_LISTENER] = self
        application.middlewares.insert(0, self._serve)
        application.on_response_prepare.append(self._announce_close)
        self._application = application
        self._limits = limits
        self._on_refusal = on_refusal
        self._stop_timeout_s = stop_timeout_s
        self._tls = tls
        self._budget = LoopBudget(PAUSE_S)
        self._tiny_chunks_turn = asyncio.Lock()
        self._exemptions = 0
        self._runner: web.AppRunner | None = None
        self._is_closing = False
        self._sockets: list[socket.socket] = []
        self._acceptors = BackgroundTasks()
        self._openings = BackgroundTasks()
        self._connections: dict[object, HttpConnection] = {}
        """By aiohttp's protocol."""
        self._anonymous: dict[HttpConnection, None] = {}
        """An ordered set, oldest first. All other connections are kept."""
        self._idle_since_s: dict[HttpConnection, float] = {}
        """The kept connections that have no admitted request, oldest first."""
        self._queued: dict[HttpConnection, asyncio.Timeout] = {}
        """The kept connections whose request is queued, oldest first, each with the time limit of its wait."""
        self._lingering: dict[HttpConnection, None] = {}
        """The connections that discard the rest of a body, oldest first."""
        self._loads: dict[str, _Load] = {}
        self._connection_counts: Counter[str] = Counter()
        """For each caller, the connections on which it was the last to be admitted."""
        self._body_bytes: dict[HttpConnection, int] = {}
        """What each admitted request may have in memory."""
        self._body_bytes_total = 0
        self._kept_max = 0
        """How many connections may be kept. It is updated with each new connection."""

    async def start(self, address: str) -> str:
        """Listen at "host:port" and return the bound address. Raises OSError, after which it may be called again."""
        host, port = split_address(address)
        await self.serve(await listen(host, port))
        return join_address(host, self._sockets[0].getsockname()[1])

    async def serve(self, sockets: Sequence[socket.socket]) -> None:
        """Like `start`, with sockets that are bound already. `close` closes them."""
        self._sockets = list(sockets)
        try:
            for each in self._sockets:
                each.setblocking(False)
                each.listen(BACKLOG)
        except OSError:
            await self.close()
            raise
        self._runner = web.AppRunner(
            self._application,
            access_log=None,
            logger=_protocol_log,
            auto_decompress=False,
            handler_cancellation=True,
            lingering_time=LINGER_S,
            # So that aiohttp never stops reading by itself, which is `HttpConnection`'s job.
            read_bufsize=4 << 20,
            shutdown_timeout=self._stop_timeout_s,
        )
        await self._runner.setup()
        self._is_closing = False
        self.start_accepting()

    def start_accepting(self) -> None:
        """Undo `stop_accepting`. Idempotent."""
        if self._acceptors or self._is_closing:
            return
        for each in self._sockets:
            self._acceptors.spawn(
                accept_forever(
                    each,
                    self._accept,
                    self._limits.accepts_per_s,
                    is_lossless=True,
                    has_exemptions=lambda: self._exemptions > 0,
                )
            )

    def stop_accepting(self) -> None:
        """Leave new connections to the other processes that share the sockets."""
        self._acceptors.cancel()

    async def close(self) -> None:
        """Stop listening, give open requests `stop_timeout_s` to finish, and close all connections. Idempotent."""
        self._is_closing = True
        self.stop_accepting()
        await self._acceptors.wait()
        for each in self._sockets:
            with each, suppress(OSError):  # Closing would reset the connections that the kernel has accepted.
                for _ in range(BACKLOG if self._runner else 0):
                    accepted, remote = each.accept()
                    self._accept(accepted, join_address(remote[0], remote[1]))
        if runner := self._runner:
            self._runner = None
            await self._finish_reading()
            await runner.cleanup()
        for connection in list(self._connections.values()):
            connection.abort()
        await self._openings.wait()

    async def _finish_reading(self) -> None:
        """Wait for the requests that are still arriving, because aiohttp ignores all input once it shuts down."""
        loop, connections = asyncio.get_running_loop(), self._connections.values()
        started_s = loop.time()
        while (waited_s := loop.time() - started_s) < self._stop_timeout_s:
            if not any(each.awaits_body or (each.awaits_request and waited_s < LAST_REQUEST_S) for each in connections):
                return
            await asyncio.sleep(CLOSE_POLL_S)
        for connection in [each for each in connections if each.awaits_body]:
            connection.abort()

    # Connections

    def _accept(self, accepted: socket.socket, address: str) -> None:
        assert self._runner is not None
        assert self._runner.server is not None
        descriptors_max = open_file_limit()
        self._kept_max = int(descriptors_max * self._limits.kept_share)
        anonymous_max = max(8, int(descriptors_max * self._limits.anonymous_share))
        if len(self._anonymous) >= min(ANONYMOUS_MAX, anonymous_max):
            displaced = self._choose_displaced()
            displaced.abort("" if displaced.is_idle else "too many connections")
        connection = HttpConnection(
            accepted,
            address,
            self._runner.server(),
            budget=self._budget,
            tiny_chunks_turn=self._tiny_chunks_turn,
            on_close=self._forget,
        )
        if self._exemptions:
            self._exemptions -= 1
            connection.is_prompt = True
        self._connections[connection.http] = connection
        self._anonymous[connection] = None
        self._openings.spawn(connection.open(self._tls))

    def _choose_displaced(self) -> HttpConnection:
        """Return the oldest anonymous connection of the larger kind: those that have a whole request, or the rest."""
        served = [each for each in self._anonymous if each.request and each.request.content.is_eof()]
        if len(served) > len(self._anonymous) / 2:
            return served[0]
        return next(each for each in self._anonymous if not (each.request and each.request.content.is_eof()))

    def _make_room(self) -> bool:
        """Make room for one more kept connection. Return False if every one is in use."""
        if len(self._connections) - len(self._anonymous) < self._kept_max:
            return True
        now_s = asyncio.get_running_loop().time()
        idlest = next(iter(self._idle_since_s), None)
        if idlest and now_s - self._idle_since_s[idlest] >= LAST_REQUEST_S:
            dismissed = idlest
            del self._idle_since_s[dismissed]
        elif self._queued:
            dismissed = next(iter(self._queued))
            timeout = self._queued.pop(dismissed)
            if not timeout.expired():
                timeout.reschedule(0)
        else:
            return False
        # It takes the newcomer's place, because its last response may still be on its way.
        self._anonymous[dismissed] = None
        dismissed.close_after_response()
        return True

    def _forget(self, connection: HttpConnection, reason: str) -> None:
        self._anonymous.pop(connection, None)
        self._idle_since_s.pop(connection, None)
        self._queued.pop(connection, None)
        del self._connections[connection.http]
        self._lingering.pop(connection, None)
        self._uncount(connection)
        if reason:
            self._on_refusal("connection", "HTTP", reason, connection.address)

    def _uncount(self, connection: HttpConnection) -> None:
        if connection.caller:
            self._connection_counts[connection.caller] -= 1
            if not self._connection_counts[connection.caller]:
                del self._connection_counts[connection.caller]

    # Requests

    @web.middleware
    async def _serve(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = self._connections.get(request.protocol)
        if connection is None:
            raise ConnectionResetError
        connection.begin(request)
        if not self._limits.kept_share:
            connection.close_after_response()
        try:
            if not connection.is_prompt:
                await self._budget.wait()
            connection.is_prompt = False
            return await handler(request)
        except web.HTTPException, ConnectionError:
            raise
        except web.RequestPayloadError:
            raise web.HTTPBadRequest(text="the request body is malformed") from None
        except Exception:
            _log.exception("an HTTP handler failed")
            raise
        finally:
            if connection in self._body_bytes:
                self._release(connection)
            connection.end()
            if request.body_exists and not request.content.is_eof():
                self._linger(connection)

    def _linger(self, connection: HttpConnection) -> None:
        if connection.http not in self._connections:
            return
        self._lingering[connection] = None
        if len(self._lingering) > LINGERING_MAX:
            next(iter(self._lingering)).abort()  # Its response has been sent.

    def _admit(self, request: web.Request, caller: str, *, is_end_user: bool) -> None:
        connection = self._connections.get(request.protocol)
        if connection is None or connection.is_authenticated:
            return
        connection.identity = Identity(caller, is_end_user)
        load = self._loads.get(caller) or _Load(is_end_user)
        has_too_many = is_end_user and load.requests >= USER_REQUESTS_MAX
        has_too_much = request.body_exists and load.body_bytes >= CALLER_BODY_BYTES_MAX
        if has_too_many or has_too_much:  # It earns no exemption, or one caller could open connections without pause.
            raise self._refusal(connection, load.describe(caller))
        if not connection.caller:
            self._exemptions = min(self._exemptions + EXEMPTIONS_EARNED, EXEMPTIONS_MAX)
        # A running request is never ended, so each caller must leave as many connections as it uses: one gets half.
        admitted_count = len(self._body_bytes)
        free_count = self._kept_max - (admitted_count - len(self._queued))
        used_count = load.requests - load.queued
        if used_count and used_count >= free_count:
            raise self._refusal(connection, load.describe(caller))
        if connection in self._anonymous and not self._make_room():
            raise self._refusal(connection, "the server has too many connections; try again")
        self._anonymous.pop(connection, None)
        self._idle_since_s.pop(connection, None)
        body_bytes = load.read_ahead_bytes(request)
        self._loads[caller] = load
        load.requests += 1
        load.body_bytes += body_bytes
        self._body_bytes[connection] = body_bytes
        self._body_bytes_total += body_bytes
        if connection.caller != caller:
            self._uncount(connection)
            connection.caller = caller
            self._connection_counts[caller] = self._connection_counts.get(caller, 0) + 1
        if is_end_user and self._connection_counts[caller] > USER_KEPT_MAX:
            connection.close_after_response()
        connection.authenticate(request)

    @asynccontextmanager
    async def _queue(self, request: web.Request, timeout_s: float) -> AsyncIterator[None]:
        connection = self._connections.get(request.protocol)
        if connection is None:
            raise TimeoutError
        load = self._loads[connection.caller]
        async with asyncio.timeout(timeout_s) as timeout:
            self._queued[connection] = timeout
            load.queued += 1
            try:
                yield
            finally:
                load.queued -= 1
                self._queued.pop(connection, None)

    def _hold_body(self, request: web.Request, size_bytes: int) -> None:
        connection = self._connections.get(request.protocol)
        if connection is None:
            raise ConnectionResetError
        load = self._loads[connection.caller]
        size_bytes = max(size_bytes, load.read_ahead_bytes(request))
        added_bytes = size_bytes - self._body_bytes[connection]
        if added_bytes > 0 and load.body_bytes + added_bytes > CALLER_BODY_BYTES_MAX:
            raise self._refusal(connection, load.describe(connection.caller))
        is_large = size_bytes > request.client_max_size
        if added_bytes > 0 and is_large and self._body_bytes_total + added_bytes > PORT_BODY_BYTES_MAX:
            raise self._refusal(connection, "the server is handling too many large requests; try again")
        load.body_bytes += added_bytes
        self._body_bytes[connection] = size_bytes
        self._body_bytes_total += added_bytes

    def _release(self, connection: HttpConnection) -> None:
        body_bytes = self._body_bytes.pop(connection)
        self._body_bytes_total -= body_bytes
        load = self._loads[connection.caller]
        load.requests -= 1
        load.body_bytes -= body_bytes
        if not load.requests:
            del self._loads[connection.caller]
        if connection.http in self._connections and connection not in self._anonymous:
            self._idle_since_s[connection] = asyncio.get_running_loop().time()

    def _refusal(self, connection: HttpConnection, reason: str) -> Overloaded:
        self._on_refusal("connection", "HTTP", reason, connection.address)
        return Overloaded(reason)

    async def _announce_close(self, request: web.Request, response: web.StreamResponse) -> None:
        connection = self._connections.get(request.protocol)
        if connection is None or self._is_closing or not connection.is_reusable:
            response.force_close()
            response.headers["Connection"] = "close"


_LISTENER = web.AppKey("listener", HttpListener)


def admit_caller(request: web.Request, caller: str, *, is_end_user: bool = False) -> None:
    """Count a request as an authenticated caller's, and let its body in. Further calls do nothing.

    Args:
        is_end_user: The caller is one person whom nobody has vetted, so its connections are limited too.

    Raises:
        Overloaded: The caller already holds its share of the port's connections or memory, or the port is full.
    """
    request.app[_LISTENER]._admit(request, caller, is_end_user=is_end_user)


def queued(request: web.Request, timeout_s: float) -> AbstractAsyncContextManager[None]:
    """Return the context in which an admitted request waits to begin.

    It raises TimeoutError after `timeout_s`, or earlier if the port is full. The handler must then refuse.
    """
    return request.app[_LISTENER]._queue(request, timeout_s)


def identity_of(request: web.Request) -> Identity | None:
    """Return whom a request was passed to `admit_caller` as, even if that has refused it."""
    connection = request.app[_LISTENER]._connections.get(request.protocol)
    return connection.identity if connection else None


async def hold_refusal(request: web.Request, hold_s: float) -> None:
    """Delay the refusal of an admitted request, to slow its caller down. Return early if the port is full."""
    with suppress(TimeoutError):
        async with queued(request, hold_s):
            await asyncio.Future()


def hold_body(request: web.Request, size_bytes: int) -> None:
    """Count an admitted request as keeping this much in memory, until the next call or until its handler returns.

    Raises:
        Overloaded: That would exceed the memory limit of the caller or the port.
        ConnectionError: The caller has gone.
    """
    request.app[_LISTENER]._hold_body(request, size_bytes)


async def accept_websocket(request: web.Request, websocket: web.WebSocketResponse) -> None:
    """Complete an admitted caller's handshake, and let its messages in.

    Raises:
        ConnectionError: The caller has gone.
    """
    await websocket.prepare(request)
    connection = request.app[_LISTENER]._connections.get(request.protocol)
    if connection is None:
        raise ConnectionResetError
    connection.upgrade()


async def read_anonymous_body(request: web.Request, bytes_max: int) -> bytes:
    """Return a body that is needed to identify its caller. The request keeps the limits of an anonymous one.

    Raises:
        InvalidRequest: The body is chunked or too large.
        ConnectionError: The caller has gone, or was too slow.
    """
    listener = request.app[_LISTENER]
    if (connection := listener._connections.get(request.protocol)) is None:
        raise ConnectionResetError
    if not request.body_exists:
        return b""
    if request.content_length is None:
        raise InvalidRequest("the request body is chunked; send it with a Content-Length")
    if request.content_length > bytes_max:
        raise PayloadTooLarge(f"the request body exceeds {bytes_max} bytes; send less")
    connection.allow_anonymous_body(request, bytes_max)
    try:
        body = await request.read()
    except web.RequestPayloadError:
        raise InvalidRequest("the request body is malformed or incomplete; send it again") from None
    await listener._budget.wait()
    return body


async def stream_body(request: web.Request) -> AsyncIterator[bytes]:
    """Yield an admitted caller's body, of any length. At most the application's `client_max_size` is read ahead.

    A handler that keeps what it has read must call `hold_body`.

    Raises:
        ConnectionError: The caller has gone, or was too slow.
        RequestPayloadError: The body is malformed.
    """
    connection, consumed_bytes = request.app[_LISTENER]._connections.get(request.protocol), 0
    if connection is None:
        raise ConnectionResetError
    while True:
        try:
            data = await request.content.readexactly(PROGRESS_BYTES)
        except asyncio.IncompleteReadError as end:
            yield end.partial
            return
        connection.pause_body()
        yield data
        connection.extend_body(request, consumed_bytes := consumed_bytes + len(data))
