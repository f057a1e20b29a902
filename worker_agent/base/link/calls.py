"""Concurrent calls over one connection, with flow control and priority for small messages.

A message on the wire is [kind, call number, bytes]. Only the worker that has dialled opens calls.

- Flow control. The reader of a call returns credit for what it has taken. `Call.write` waits while a window is unread,
  so a slow reader delays no other call.
- Priority. A small message goes into the next frame. A large one is sent in pieces while the socket has room, so a
  lease or an ack waits for one piece at most. Messages of one call stay in order if they have the same *queue number*.
- Liveness. Each end sends something every period, and drops a link that has been silent for several.
  The accepting end answers a ping at once, so that the dialling end finds out sooner (client.py).

A worker's link to itself (`DirectLink`) has only the flow control.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from copy import copy
from typing import Annotated, Any

import msgspec
from google.protobuf.message import DecodeError, Message

from coordinator.api.v1.cluster_pb2 import ErrorDetail
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, OutcomeUnknown
from coordinator.common.rpc.channels import MESSAGE_BYTES_MAX
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.grpc.errors import encode_error, log_internal_error
from coordinator.common.runtime.ticks import until_tick_s
from coordinator.common.tls.tls import reason_of
from worker_agent.base.link.frames import FrameProtocol

OPEN, MESSAGE, PIECE, LAST, END, CREDIT, PING = range(7)
"""A large message is some PIECEs and a LAST one. END carries an ErrorDetail, or nothing after a success."""
PIECE_BYTES = 64 << 10
"""A message of up to this size is sent whole. A larger one is split into pieces of this size."""
FRAME_BYTES_MAX = 4 << 20
WINDOW_BYTES = 4 << 20
"""The flow control window of a call. It allows 80 MB/s at a round trip time of 50 ms."""
OVERHEAD_BYTES = 64
"""Added to each message's size for flow control, so that empty messages are limited too."""
PING_S = 5.0
SILENT_PINGS_MAX = 3

_Frame = Annotated[list[tuple[int, int, bytes]], msgspec.Meta(max_length=FRAME_BYTES_MAX // 16 // OVERHEAD_BYTES + 1)]
_decode = msgspec.msgpack.Decoder(_Frame).decode

_TCP_NOTSENT_LOWAT: int | None = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
"""Portable builds of Python for Linux, such as conda-forge's, lack this name."""


class Call:
    """One end of a call. Await its one message, or iterate over them. Both raise the CoordinatorError that ends it."""

    def __init__(self, link: Link, number: int, parse: Callable[[bytes], Any]) -> None:
        self.link = link
        self.number = number
        self.is_ended = False
        self.on_message: Callable[[Any], None] | None = None
        """If set, it gets each message as it arrives. An exception in it ends the call."""
        self.on_end: Callable[[], object] | None = None
        self.unacked_bytes = 0
        """The bytes sent and not yet credited. The reader returns credit after each quarter of a window."""
        self.credited_at_s = link.loop.time()
        self._parse = parse
        self._error: CoordinatorError | None = None
        self._unread: deque[bytes] = deque()
        self._unread_bytes = self._read_bytes = 0
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None
        link.calls[number] = self

    def send(self, message: Message, queue_number: int = 0) -> None:
        """Send without waiting, unless the call has ended. Raises InvalidRequest if the message is too large."""
        if (size_bytes := len(data := message.SerializeToString())) > MESSAGE_BYTES_MAX:
            raise InvalidRequest(f"a message has {size_bytes} bytes, over {MESSAGE_BYTES_MAX}; send less at once")
        if not self.is_ended:
            self.unacked_bytes += size_bytes + OVERHEAD_BYTES
            if size_bytes <= PIECE_BYTES and not self.link.queues:
                self.link.send((MESSAGE, self.number, data), size_bytes + OVERHEAD_BYTES)
            else:
                self.link.enqueue(MESSAGE, self.number, data, queue_number)

    async def write(self, message: Message) -> None:
        """Send once the window has room. One task may write at a time. Raises the error that has ended the call."""
        while self.unacked_bytes >= WINDOW_BYTES and not self.is_ended:
            self._writer = self.link.loop.create_future()
            await self._writer
        if self.is_ended:
            raise self._error or OutcomeUnknown(f"{self.link.name} has ended the call")
        self.send(message)

    def finish(self, error: CoordinatorError | None = None) -> None:
        """End the call. The other end gets the error, if any, after the messages of queue 0."""
        if not self.is_ended:
            self.on_ended(error)  # First, because the other end of a `DirectLink` reacts at once.
            self.link.enqueue(END, self.number, encode_error(error).SerializeToString() if error else b"", 0)

    def cancel(self, error: CoordinatorError | None = None) -> None:
        """End the call, and drop what it has not sent."""
        if not self.is_ended:
            self.link.drop(self.number)
            self.finish(error or OutcomeUnknown("the call was cancelled before the answer"))

    def __aiter__(self) -> Call:
        return self

    async def __anext__(self) -> Any:
        while not self._unread:
            if self.is_ended:
                raise self._error or StopAsyncIteration
            self._reader = self.link.loop.create_future()
            await self._reader
        self._count_unread(-len(data := self._unread.popleft()) - OVERHEAD_BYTES)
        return self._take(data)

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            return (yield from self.__anext__().__await__())
        except StopAsyncIteration:
            raise OutcomeUnknown(f"{self.link.name} has ended the call without a message") from None
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def deliver(self, on_message: Callable[[Any], None]) -> None:
        """Pass each message to a function as it arrives, until the call ends. Raises the error that ends it."""
        while self._unread:
            on_message(await anext(self))
        self.on_message = on_message
        try:
            await anext(self, None)
        finally:
            self.on_message = None

    async def deliver_until_declined(self, take: Callable[[Any], bool]) -> Any:
        """Like `deliver`, but return the first message for which `take` returns False, or None once the call has ended.

        Later messages wait to be read, so the caller may take its time over that one. Raises what `take` raises.
        """
        while self._unread:
            message = await anext(self)
            if not take(message):
                return message
        if self.is_ended:
            return await anext(self, None)
        declined: asyncio.Future[Any] = self.link.loop.create_future()

        def on_message(message: Any) -> None:
            failure = None
            try:
                if take(message):
                    return
            except Exception as error:
                failure = error
            self.on_message = None
            if declined.done():  # The call has ended, or the reader was cancelled.
                return
            if failure:
                declined.set_exception(failure)
            else:
                declined.set_result(message)

        self._reader = declined  # The end of the call resolves it with None.
        self.on_message = on_message
        try:
            message = await declined
        finally:
            self.on_message = None
        return await anext(self, None) if message is None else message

    def _count_unread(self, size_bytes: int) -> None:
        self._unread_bytes += size_bytes
        if not self.is_ended:
            self.link.held_bytes += size_bytes

    def _take(self, data: bytes) -> Any:
        self._read_bytes += len(data) + OVERHEAD_BYTES
        if self._read_bytes >= WINDOW_BYTES // 4 and not self.is_ended:
            self.link.send((CREDIT, self.number, self._read_bytes.to_bytes(4)), OVERHEAD_BYTES)
            self._read_bytes = 0
        try:
            return self._parse(data)
        except DecodeError:
            raise InvalidRequest(f"malformed {len(data)}-byte message; check the workers' versions") from None

    # The link's calls

    def on_data(self, data: bytes) -> None:
        if self.on_message:
            try:
                self.on_message(self._take(data))
            except Exception as error:
                self.cancel(error if isinstance(error, CoordinatorError) else log_internal_error(error, self.link.name))
        elif self._unread_bytes >= WINDOW_BYTES:
            raise ValueError("the peer has exceeded its window")
        else:
            self._unread.append(data)
            self._count_unread(len(data) + OVERHEAD_BYTES)
            if self._reader and not self._reader.done():
                self._reader.set_result(None)

    def on_credit(self, size_bytes: int) -> None:
        self.unacked_bytes = max(0, self.unacked_bytes - size_bytes)
        self.credited_at_s = self.link.loop.time()
        if self._writer and not self._writer.done():
            self._writer.set_result(None)

    def on_ended(self, error: CoordinatorError | None) -> None:
        self.is_ended, self._error = True, error
        del self.link.calls[self.number]
        self.link.held_bytes -= self._unread_bytes
        for waiter in (self._reader, self._writer):
            if waiter and not waiter.done():
                waiter.set_result(None)
        if self.on_end:
            self.on_end()


class Link(FrameProtocol):
    """One end of a connection. `name` identifies the other end in errors."""

    def __init__(self, name: str) -> None:
        super().__init__(FRAME_BYTES_MAX)
        self.name = name
        self.calls: dict[int, Call] = {}
        self.queues: dict[tuple[int, int], deque[tuple[int, bytes]]] = {}
        """By call and queue number, the large messages and what follows them. The first queue is being sent."""
        self.held_bytes = 0
        """The bytes buffered here: received messages that are unread, and unsent messages in `queues`."""
        self._sent_bytes = 0
        """The part of the first queue's first message that has been sent."""
        self._pieces = bytearray()
        self.is_paused = self._is_draining = self._has_written = False
        self._silent_pings = 0
        self._timer: asyncio.TimerHandle | None = None

    def on_open(self, number: int, data: bytes) -> None:
        """Serve a new call."""
        raise ValueError("the peer has opened a call")

    def on_ping(self, number: int) -> None:
        """Handle a ping from the peer. The answer to a ping has the same number, which is 0 unless it is timed."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.transport and (connection := transport.get_extra_info("socket")):
            # Small messages cannot overtake what is in these two buffers.
            self.transport.set_write_buffer_limits(PIECE_BYTES)
            with suppress(OSError):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if _TCP_NOTSENT_LOWAT is not None:
                    connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 2 * PIECE_BYTES)
            self._timer = self.loop.call_later(PING_S, self.check)

    def connection_lost(self, error: Exception | None) -> None:
        reason = f" ({reason_of(error)})" if error else ""
        self.fail(OutcomeUnknown(f"the connection to {self.name} ended before the answer{reason}"))

    def fail(self, error: CoordinatorError) -> None:
        """End all calls with an error."""
        self.is_closed = True
        self.queues.clear()
        if self._timer:
            self._timer.cancel()
        for call in list(self.calls.values()):
            call.on_ended(copy(error))

    def check(self) -> None:
        """Ping the peer if nothing was sent, and drop a silent link. It runs every `PING_S`.

        It counts periods instead of measuring time, so that a pause of this process is not blamed on the peer.
        """
        self._silent_pings += 1
        if self._silent_pings > SILENT_PINGS_MAX:
            self.abort(TimeoutError(f"silent for {SILENT_PINGS_MAX * PING_S:g} s"))
            return
        if not self._has_written:
            self.send((PING, 0, b""), OVERHEAD_BYTES)
        self._has_written = False
        self._timer = self.loop.call_later(until_tick_s(PING_S), self.check)

    def on_frame(self, frame: bytes | bytearray) -> None:
        self._silent_pings = 0
        for kind, number, data in _decode(frame):
            if kind in (PIECE, LAST):
                self._pieces += data
                if len(self._pieces) > MESSAGE_BYTES_MAX:
                    raise ValueError("a message is too large")
                if kind == PIECE:
                    continue
                kind, data, self._pieces = MESSAGE, bytes(self._pieces), bytearray()
            self._receive(kind, number, data)

    def _receive(self, kind: int, number: int, data: bytes) -> None:
        """Handle a whole message. Raises ValueError if it is invalid."""
        call = self.calls.get(number)
        if kind == OPEN:
            self.on_open(number, data)
        elif kind == PING:
            self.on_ping(number)
        elif call is None:
            return
        elif kind == MESSAGE:
            call.on_data(data)
        elif kind == CREDIT:
            call.on_credit(int.from_bytes(data[:4]))
        elif kind == END:
            self.drop(number)
            try:
                error = error_of_detail(ErrorDetail.FromString(data)) if data else None
            except DecodeError:
                raise ValueError("an error is malformed") from None
            call.on_ended(error)

    def write(self, data: bytes) -> None:
        self._has_written = True
        super().write(data)

    # Large messages

    def enqueue(self, kind: int, number: int, data: bytes, queue_number: int) -> None:
        """Send a message after the others of its queue."""
        if len(data) <= PIECE_BYTES and (number, queue_number) not in self.queues:
            self.send((kind, number, data), len(data) + OVERHEAD_BYTES)
        else:
            self.queues.setdefault((number, queue_number), deque()).append((kind, data))
            self.held_bytes += len(data) + OVERHEAD_BYTES
            self._drain_soon()

    def drop(self, number: int) -> None:
        """Forget the unsent messages of a call."""
        for index, key in enumerate(list(self.queues)):
            if key[0] == number:
                self.held_bytes -= sum(len(data) + OVERHEAD_BYTES for _, data in self.queues.pop(key))
                if self._sent_bytes and not index:
                    self._sent_bytes = 0
                    self.send((LAST, 0, b""), OVERHEAD_BYTES)  # No call has this number.

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False
        self._drain_soon()

    def _drain_soon(self) -> None:
        if self.queues and not self._is_draining:
            self._is_draining = True
            self.loop.call_soon(self._drain)

    def _drain(self) -> None:
        """Send a few pieces. The queues take turns, one large message each."""
        self._is_draining = False
        for _ in range(FRAME_BYTES_MAX // 4 // PIECE_BYTES):
            if self.is_paused or not self.queues:
                return
            key, queue = next(iter(self.queues.items()))
            data, start = queue[0][1], self._sent_bytes
            is_last = start + PIECE_BYTES >= len(data)
            self._sent_bytes = 0 if is_last else start + PIECE_BYTES
            self.send((LAST if is_last else PIECE, key[0], memoryview(data)[start : start + PIECE_BYTES]), PIECE_BYTES)
            if is_last:
                self.held_bytes -= len(queue.popleft()[1]) + OVERHEAD_BYTES
                del self.queues[key]
                while queue and len(queue[0][1]) <= PIECE_BYTES:
                    kind, data = queue.popleft()
                    self.held_bytes -= len(data) + OVERHEAD_BYTES
                    self.send((kind, key[0], data), len(data) + OVERHEAD_BYTES)
                if queue:
                    self.queues[key] = queue
            self.flush()
        self._drain_soon()


class DirectLink(Link):
    """One end of a worker's link to itself. A message arrives before `send` returns, without a pass through the loop.

    So the receiver runs on the sender's stack. Do not send in the middle of a change to state that it may use.
    """

    other_end: DirectLink

    def send(self, message: tuple[int, int, bytes], size_bytes: int) -> None:
        if self.is_closed:
            return
        try:
            self.other_end._receive(*message)
        except ValueError as error:
            self.abort(error)

    def enqueue(self, kind: int, number: int, data: bytes, queue_number: int) -> None:
        self.send((kind, number, data), len(data))

    def connection_lost(self, error: Exception | None) -> None:
        # Close both ends first, so that the callbacks of ended calls send nothing.
        was_open = not self.other_end.is_closed
        self.is_closed = self.other_end.is_closed = True
        super().connection_lost(error)
        if was_open:
            self.other_end.connection_lost(error)
