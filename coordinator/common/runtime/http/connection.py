"""One HTTP connection's deadlines and size limits. It sits between the transport and aiohttp's protocol.

aiohttp parses whatever arrives, and has no deadline for a body or a slow reader. This layer passes it one request head,
then as much of the body as the caller is entitled to, and the next head only after the handler has returned.
Everything else stays in the kernel's buffer.

A request that does not authenticate leaves its connection open, since a proxy shares that between callers and would
need a new TLS handshake. But the next request on it is read within the budget for anonymous ones.
"""

from __future__ import annotations

import asyncio
import enum
import socket
import ssl
import sys
from collections.abc import Callable
from typing import NamedTuple, cast

from aiohttp import web

from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.runtime.sockets import disconnect

HEAD_BYTES_MAX = 32 << 10
"""The request line and all headers."""
PIPELINED_BYTES_MAX = 64 << 10
"""What may follow a request before its handler has returned."""
ANONYMOUS_BODY_BYTES_MAX = 16 << 10
DISCARDED_BYTES_MAX = 16 << 20
"""How much of a refused body is read and discarded. Many clients read the response only after sending all of it."""
AUTHENTICATED_DISCARDED_BYTES_MAX = 128 << 20
"""Covers a body that exceeds the gateway's limit."""
SLICE_BYTES = 4 << 10
"""Parsed in one go. As chunks of one byte each, it takes about a millisecond."""
TINY_CHUNKS_PAUSE_S = 0.02
"""The pause before each slice of a body in tiny chunks. A port's connections take turns, and so get 5 % of the loop."""
HEAD_S = 10.0
"""The time limit for the TLS handshake and the first request head, and for each later head from its first byte."""
BODY_S = 20.0
PROGRESS_BYTES = 64 << 10
"""A streamed body has BODY_S for each piece of this size."""
WRITE_S = 30.0
"""How long a full send buffer may stay full, and the time for a connection's last response."""
SEND_BUFFER_BYTES = 64 << 10
"""A handler's writes wait beyond this. It is the default without TLS, and an eighth of that with it."""
IDLE_S = 150.0
"""Longer than the usual proxies keep an idle connection, so that they do not reuse one just as it closes."""

_HEAD_END = b"\r\n\r\n"
_HEAD_TOO_LARGE = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"
    b"the request line and headers exceed %d bytes; send less\n" % HEAD_BYTES_MAX
)


class _Phase(enum.Enum):
    IDLE = enum.auto()
    HEAD = enum.auto()
    BODY = enum.auto()
    """From the end of the head until the handler returns."""
    CLOSING = enum.auto()


class Identity(NamedTuple):
    """Who has sent a request."""

    caller: str
    is_end_user: bool


class HttpConnection(asyncio.Protocol):
    """An accepted socket. Calls `on_close` once, with the limit that it broke or ""."""

    def __init__(
        self,
        connection: socket.socket,
        address: str,
        http: web.RequestHandler,
        *,
        budget: LoopBudget,
        tiny_chunks_turn: asyncio.Lock,
        on_close: Callable[[HttpConnection, str], None],
    ) -> None:
        self.address = address
        self.http = http
        self.request: web.Request | None = None
        """The request whose handler is running."""
        self.caller = ""
        """Who last authenticated on this connection. A proxy shares one between callers."""
        self.identity: Identity | None = None
        """Who has sent the latest request, if that is known."""
        self.is_authenticated = False
        """Whether the latest request has authenticated, and was admitted."""
        self.is_prompt = False
        """Whether small input skips the budget: after a request that has authenticated, or by an exemption."""
        self._socket = connection
        self._budget = budget
        self._tiny_chunks_turn = tiny_chunks_turn
        self._on_close: Callable[[HttpConnection, str], None] | None = on_close
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._phase = _Phase.HEAD
        self._held = bytearray()
        self._is_paused = False
        self._is_last_request = False
        self._is_upgraded = False
        self._head_tail = b""
        """The last bytes passed on, in case the end of the head is split."""
        self._passed_bytes = 0
        self._allowed_bytes = HEAD_BYTES_MAX
        """`_passed_bytes` and `_allowed_bytes` count from the start of the current phase."""
        self._resuming: asyncio.Task[None] | None = None
        self._write_deadline: asyncio.TimerHandle | None = None
        self._deadline = self._loop.call_later(HEAD_S, self.abort, f"no request within {HEAD_S:g} s")

    async def open(self, tls: ssl.SSLContext | None) -> None:
        """Create the transport, after the TLS handshake if there is one."""
        try:
            if hasattr(socket, "TCP_USER_TIMEOUT"):
                # Only the kernel knows that a peer has vanished, or takes none of the end of a response.
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(WRITE_S * 1000))
            await self._loop.connect_accepted_socket(lambda: self, self._socket, ssl=tls)
        except OSError:
            self._closed("the TLS handshake failed" if tls else "")

    def abort(self, reason: str = "") -> None:
        """Close immediately."""
        if self._transport is None:
            disconnect(self._socket)
        else:
            self._transport.abort()
        self._closed(reason)

    def close_after_response(self) -> None:
        """Take no further request. Close once the response to the latest one has been sent."""
        self._is_last_request = True
        if self._phase is _Phase.BODY:
            return  # `end` does the rest.
        self._enter(_Phase.CLOSING, DISCARDED_BYTES_MAX)
        self._set_deadline(WRITE_S, "")
        # A TLS transport that is closed twice can no longer be aborted, so aiohttp must know of this.
        if self._transport and not self._transport.is_closing():
            self.http.force_close()

    # Requests

    @property
    def is_reusable(self) -> bool:
        """Whether another request may follow the latest one."""
        if (request := self.request) is None:
            return self._phase is not _Phase.CLOSING
        if self._is_last_request:
            return False
        # The next head must start right after the bytes passed on. Only aiohttp knows where a chunked body ends.
        return not request.body_exists or request.content_length == self._passed_bytes

    @property
    def is_idle(self) -> bool:
        """Whether it has had a request, and the next has not begun."""
        return self._phase is _Phase.IDLE

    @property
    def awaits_request(self) -> bool:
        """Whether the client may be sending a request whose handler has not started."""
        return self.request is None and self._phase is not _Phase.CLOSING

    @property
    def awaits_body(self) -> bool:
        """Whether a request's head has arrived, and its handler does not have the whole body yet."""
        return self._phase is _Phase.BODY and not (self.request and self.request.content.is_eof())

    def begin(self, request: web.Request) -> None:
        """Note that a handler starts, and pass it a small body."""
        self.request = request
        if request.body_exists:
            self._set_deadline(BODY_S, f"no complete body within {BODY_S:g} s")
            if request.content_length is not None:  # Tiny chunks cost a thousand times as much to parse.
                self._allow_body(request, ANONYMOUS_BODY_BYTES_MAX)
        else:
            self._deadline.cancel()
            if self._held:
                self._pass_on()

    def authenticate(self, request: web.Request) -> None:
        """Pass on the body, up to the application's limit."""
        self.is_authenticated = True
        self.is_prompt = True
        if request.body_exists:
            self._allow_body(request, request.client_max_size)

    def allow_anonymous_body(self, request: web.Request, bytes_max: int) -> None:
        """Pass on more of the body than `begin` does, without counting the request as authenticated."""
        self._allow_body(request, bytes_max)

    def extend_body(self, request: web.Request, consumed_bytes: int) -> None:
        """Pass on more of a streamed body, and restart its deadline. The handler has consumed this much of it."""
        allowed_bytes = consumed_bytes + request.client_max_size
        if request.content_length is None:  # With room for the framing of the chunks, which aiohttp does not keep.
            allowed_bytes = (
                self._passed_bytes + request.client_max_size - (request.content.total_bytes - consumed_bytes)
            )
            self._allowed_bytes = min(allowed_bytes, 2 * (consumed_bytes + request.client_max_size) + SLICE_BYTES)
        else:
            self._allowed_bytes = min(allowed_bytes, request.content_length)
        self._set_deadline(BODY_S, f"less than {PROGRESS_BYTES} bytes of the body within {BODY_S:g} s")
        self._pass_on()

    def upgrade(self) -> None:
        """Pass on all further input, which is no longer HTTP. No other request can follow."""
        self._is_last_request = True
        self._is_upgraded = True
        self._allowed_bytes = sys.maxsize
        self._pass_on()

    def pause_body(self) -> None:
        """Stop the body's deadline until `extend_body`, because the handler is busy with what has arrived."""
        self._deadline.cancel()

    def end(self) -> None:
        """Note that the handler has returned. Its response may not be sent yet."""
        is_reusable, self.request = self.is_reusable, None
        if is_reusable:
            self._enter(_Phase.IDLE, HEAD_BYTES_MAX)
            self._set_deadline(IDLE_S, "")
        else:
            bytes_max = AUTHENTICATED_DISCARDED_BYTES_MAX if self.is_authenticated else DISCARDED_BYTES_MAX
            self._enter(_Phase.CLOSING, bytes_max)
            self._set_deadline(WRITE_S, "")
        self._pass_on()

    def _allow_body(self, request: web.Request, bytes_max: int) -> None:
        # One byte more makes aiohttp report a body that is too large. Chunks get room for their framing.
        length = request.content_length
        self._allowed_bytes = 2 * bytes_max + SLICE_BYTES if length is None else min(length, bytes_max + 1)
        self._pass_on()

    # Input

    def _pass_on(self) -> None:
        """Give aiohttp the held bytes that it may have, and stop reading while any remain."""
        if self._transport is None or self._on_close is None:
            return
        while self._held and self._passed_bytes < self._allowed_bytes and self._resuming is None:
            # A small body comes with its head. If it waited, a refusal would overtake it and close the connection.
            is_prompt = self.is_prompt or (self._phase is _Phase.BODY and not self._passed_bytes)
            if self._passed_bytes > SLICE_BYTES and self._has_tiny_chunks():
                self._resuming = self._loop.create_task(self._resume_tiny_chunks())
            elif (is_prompt and len(self._held) <= SLICE_BYTES) or self._budget.has_time():
                self._pass_slice()
            else:
                self._resuming = self._loop.create_task(self._resume())
        must_pause = bool(self._held)
        if must_pause and self._has_whole_request():
            # Behind a pause, TLS would buffer another megabyte of what follows, which nothing counts.
            must_pause = False
            if len(self._held) > PIPELINED_BYTES_MAX:
                self.abort(f"over {PIPELINED_BYTES_MAX} bytes were sent ahead of a response")
        if self._is_paused != must_pause and not self._transport.is_closing():
            self._is_paused = must_pause
            (self._transport.pause_reading if must_pause else self._transport.resume_reading)()

    def _has_whole_request(self) -> bool:
        return self.request is not None and self.request.content.is_eof() and not self._is_upgraded

    async def _resume(self) -> None:
        await self._budget.wait()
        self._resuming = None
        self._pass_on()

    def _has_tiny_chunks(self) -> bool:
        """Return whether the framing of the body so far is more than that of chunks of about 64 bytes."""
        if self.request is None or self.request.content_length is not None or self._is_upgraded:
            return False
        content_bytes = self.request.content.total_bytes
        return self._passed_bytes - content_bytes > SLICE_BYTES + content_bytes // 10

    async def _resume_tiny_chunks(self) -> None:
        # In the loop's budget, they would keep all other bodies waiting.
        async with self._tiny_chunks_turn:
            await asyncio.sleep(TINY_CHUNKS_PAUSE_S)
        self._resuming = None
        if self._passed_bytes < self._allowed_bytes:
            self._pass_slice()
        self._pass_on()

    def _pass_slice(self) -> None:
        if self._phase is _Phase.CLOSING:
            self._passed_bytes += len(self._held)
            self._held.clear()
            return
        data = bytes(self._held[: min(SLICE_BYTES, self._allowed_bytes - self._passed_bytes)])
        end = -1 if self._phase is _Phase.BODY else (self._head_tail + data).find(_HEAD_END)
        if end >= 0:
            data = data[: end + len(_HEAD_END) - len(self._head_tail)]
        del self._held[: len(data)]
        self._passed_bytes += len(data)
        self._head_tail = (self._head_tail + data)[1 - len(_HEAD_END) :]
        if self._phase is _Phase.IDLE:
            self._phase = _Phase.HEAD
            self._set_deadline(HEAD_S, f"no complete headers within {HEAD_S:g} s")
        if end >= 0:
            self._enter(_Phase.BODY, 0)
            self.identity = None
            self.is_authenticated = False
        self.http.data_received(data)
        if self._phase is _Phase.HEAD and self._passed_bytes == HEAD_BYTES_MAX and self._transport:
            self._enter(_Phase.CLOSING, DISCARDED_BYTES_MAX)
            self._transport.write(_HEAD_TOO_LARGE)
            self._set_deadline(1, f"the headers exceed {HEAD_BYTES_MAX} bytes")

    def _enter(self, phase: _Phase, allowed_bytes: int) -> None:
        self._phase, self._passed_bytes, self._allowed_bytes, self._head_tail = phase, 0, allowed_bytes, b""

    def _set_deadline(self, delay_s: float, reason: str) -> None:
        self._deadline.cancel()
        if self._on_close is not None:
            self._deadline = self._loop.call_later(delay_s, self._expire, reason)

    def _expire(self, reason: str) -> None:
        if self.request is None or not self.request.content.is_eof():
            self.abort(reason)

    def _closed(self, reason: str) -> None:
        on_close, self._on_close = self._on_close, None
        self._held.clear()
        for pending in (self._deadline, self._write_deadline, self._resuming):
            if pending is not None:
                pending.cancel()
        if on_close is not None:
            on_close(self, reason)

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(SEND_BUFFER_BYTES)
        if hasattr(transport, "set_read_buffer_limits"):  # TLS would read another 256 KiB after a pause.
            transport.set_read_buffer_limits(SLICE_BYTES)
        self.http.connection_made(transport)
        if self._on_close is None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._held += data
        self._is_paused = False  # aiohttp resumes reading too.
        self._pass_on()

    def pause_writing(self) -> None:
        self._write_deadline = self._loop.call_later(WRITE_S, self.abort, f"response not read within {WRITE_S:g} s")
        self.http.pause_writing()

    def resume_writing(self) -> None:
        if self._write_deadline is not None:
            self._write_deadline.cancel()
        self.http.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed("")
        self.http.connection_lost(exc)
