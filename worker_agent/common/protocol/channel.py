"""Two-way calls between the executor and a handler process.

The frames are those of link/frames.py. A message is [kind, call number, key, is_json, body]. The body of a call is a
`Request`, and its key is the number of the attempt that it concerns. An interruption cancels a call, which still gets a
reply. A *note* is a one-way call without a reply.

Both ends validate what they receive against the declared types, so a message can only create a request from the
receiver's list. If a patch release is installed in place, a running worker starts handler processes from the new code,
so keep the format compatible within a minor release.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import cache, partial
from operator import methodcaller
from typing import Any, get_args

import msgspec

from coordinator.common.model import errors
from coordinator.common.runtime.background import start_eagerly
from coordinator.common.runtime.loop_budget import call_in_slices
from coordinator.fleet.tasks.model import ERROR_CHARS_MAX
from worker_agent.base.link.frames import FrameProtocol
from worker_agent.common.protocol.requests import Request, Response

ENDPOINT_VARIABLE = "TASK_EXECUTOR_ENDPOINT"
"""The environment variable that tells a handler process how to reach the executor, as "PORT:TOKEN".

The process connects on loopback, which works on every platform, and sends the token. The first frame that it receives
is a `CodeSnapshot.content`, and tells it to import the app.
"""
FRAME_BYTES_MAX = 64 << 20

CALL, NOTE, RETURN, RAISE, INTERRUPT = range(5)
_Message = tuple[int, int, int, bool, bytes]

_ERRORS = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, errors.CoordinatorError)
}


def _as_builtin(value: object) -> object:
    """Reduce a subclass, such as NumPy's float, to its built-in type."""
    if isinstance(value, str):
        return "".join([value, ""])
    if isinstance(value, int | float):
        return float(value) if isinstance(value, float) else int(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


_encode = msgspec.msgpack.Encoder(enc_hook=_as_builtin).encode
_decode_frame = msgspec.msgpack.Decoder(list[_Message]).decode


@cache
def _decoder(kind: Any) -> Callable[[bytes, bool], Any]:
    """Return a function that decodes a body as a type, or raises ValueError."""
    decode = msgspec.msgpack.Decoder(kind, strict=False).decode
    return lambda body, is_json: msgspec.convert(json.loads(body), kind, strict=False) if is_json else decode(body)


@cache
def _result_decoder(kind: Any) -> Callable[[bytes, bool], Any]:
    return _decoder(get_args(kind.__orig_bases__[0])[0])


class ChannelClosed(Exception):
    """The other process has exited or closed the connection."""


class RuntimeChannel(FrameProtocol):
    """One end of the connection. Calls are served in the order of their arrival.

    Args:
        requests: The union of the requests that this end serves.
        serve: Runs in an asyncio task of its own. It gets a call's key and its request.
        serve_at_once: Tried first. It returns a future for the result, or None to leave the call to `serve`.
            With it, the tasks of `serve` start eagerly, so that it cannot overtake them.
        is_strict: Whether to refuse requests with lone surrogates or huge integers, which only JSON can carry.
        burst_max: The most messages that are handled in one event-loop iteration. The others follow, in order.
    """

    def __init__(
        self,
        requests: object,
        serve: Callable[[int, Any], Coroutine[Any, Any, Response]],
        serve_at_once: Callable[[int, Any], asyncio.Future[Any] | None] | None = None,
        *,
        is_strict: bool = False,
        burst_max: int = sys.maxsize,
    ) -> None:
        super().__init__(FRAME_BYTES_MAX)
        self._closed: asyncio.Future[None] = self.loop.create_future()
        self._decode_request = _decoder(requests)
        self._serve = serve
        self._serve_at_once = serve_at_once
        # An eager start bypasses the task factory, which an app in a handler process may have set.
        self._start = start_eagerly if serve_at_once else self.loop.create_task
        self._is_strict = is_strict
        self._burst_max = burst_max
        self._burst_left = burst_max
        """It is renewed only once it is used up, because a callback after every frame would cost an iteration."""
        self._backlog: deque[_Message] = deque()
        """The messages that wait for `_work_off`, which is scheduled exactly while there are any."""
        self._done = resolved(None)
        self._numbers = itertools.count()
        self._replies: dict[int, tuple[type, asyncio.Future[Any]]] = {}
        self._serving: dict[int, asyncio.Future[Any]] = {}
        self._owner: asyncio.Task[Any] | None = None
        self.on_closed: Callable[[], None] = lambda: None

    def call[R](self, request: Request[R], key: int = 0, *, is_interruptible: bool = False) -> asyncio.Future[R]:
        """Call the other end. The future raises CoordinatorError or ChannelClosed.

        Cancelling the future stops the work at the other end only if the call `is_interruptible`.

        Raises:
            InvalidRequest: The arguments have no JSON form, or the caller runs on another event loop.
        """
        if asyncio.get_running_loop() is not self.loop:
            raise errors.InvalidRequest("ctx was used on another event loop; use it on the handler's own")
        reply: asyncio.Future[R] = self.loop.create_future()
        if self.is_closed:
            reply.set_exception(ChannelClosed())
            reply.exception()  # As in `connection_lost`.
        else:
            number = next(self._numbers)
            self._send(CALL, number, request, key)
            self._replies[number] = type(request), reply
            if is_interruptible:
                reply.add_done_callback(lambda _: self._send(INTERRUPT, number, None) if reply.cancelled() else None)
        return reply

    def note(self, request: Request[Any], key: int) -> asyncio.Future[Any]:
        """Send a one-way request, which gets no reply. Return a future that is already done."""
        self._send(NOTE, next(self._numbers), request, key)
        return self._done

    async def run(self) -> None:
        """Return once the connection has ended or carried an invalid frame. Cancellation ends it."""
        self._owner = asyncio.current_task()
        try:
            await self._closed
        finally:
            self.abort()

    def abort(self, error: Exception | None = None) -> None:
        self._backlog.clear()
        super().abort(error)

    def connection_lost(self, error: Exception | None) -> None:
        # The last messages of a process that has died may record a step, which must not run again.
        received = list(self._backlog)
        self._backlog.clear()
        with suppress(ValueError, msgspec.DecodeError):
            self._handle(received)
        super().connection_lost(error)
        if not self._closed.done():
            self._closed.set_result(None)
            self.on_closed()
        call_in_slices(methodcaller("cancel"), list(self._serving.values()))
        for _, reply in self._replies.values():
            if not reply.done():
                reply.set_exception(ChannelClosed())
                reply.exception()  # The caller may have stopped waiting; do not log it as unhandled.

    def on_frame(self, frame: bytes | bytearray) -> None:
        messages = _decode_frame(frame)
        if not self._backlog and len(messages) <= self._burst_left:
            self._burst_left -= len(messages)
            self._handle(messages)
            return
        if not self._backlog:
            self.loop.call_soon(self._work_off)
        self._backlog += messages
        if len(self._backlog) > self._burst_max and self.transport and not self.transport.is_closing():
            self.transport.pause_reading()

    def _work_off(self) -> None:
        """Handle the next messages of the backlog."""
        if self.is_closed:
            return
        messages = [self._backlog.popleft() for _ in range(min(self._burst_max, len(self._backlog)))]
        self._burst_left = self._burst_max - len(messages)
        if self._backlog:
            self.loop.call_soon(self._work_off)
        elif self.transport and not self.transport.is_closing():
            self.transport.resume_reading()
        try:
            self._handle(messages)
        except (ValueError, msgspec.DecodeError) as error:
            self.abort(error)

    def _handle(self, messages: Iterable[_Message]) -> None:
        for kind, number, key, is_json, body in messages:
            if kind in (CALL, NOTE):
                self._on_call(number, key, body, is_json=is_json, wants_reply=kind == CALL)
            elif kind == INTERRUPT:
                work = self._serving.get(number)
                if work:
                    self.loop.call_soon(work.cancel)  # Its task may not have started yet.
            elif number in self._replies:
                request_type, reply = self._replies[number]
                if reply.cancelled():
                    pass
                elif kind == RETURN:
                    reply.set_result(_result_decoder(request_type)(body, is_json))
                else:
                    reply.set_exception(_rebuild_error(*_decoder(tuple[str, str])(body, is_json)))
                del self._replies[number]  # Last, so that the call fails if its reply is invalid.

    def _on_call(self, number: int, key: int, body: bytes, *, is_json: bool, wants_reply: bool) -> None:
        try:
            try:
                if is_json and self._is_strict:
                    raise ValueError("text is not valid Unicode, or a number is too large")
                request = self._decode_request(body, is_json)
            except (ValueError, msgspec.DecodeError) as error:
                raise errors.InvalidRequest(f"invalid argument in a ctx call: {error}") from None
            work = self._serve_at_once(key, request) if self._serve_at_once else None
        except Exception as error:
            if not wants_reply:
                raise ValueError(error) from None
            self._raise(number, error)
            return
        if work is None:
            task = self._start(self._answer(number, key, request, wants_reply))
            if not task.done():
                self._serving[number] = task
        elif wants_reply and work.done():
            self._reply(number, work)
        elif wants_reply:
            self._serving[number] = work
            work.add_done_callback(partial(self._reply, number))

    async def _answer(self, number: int, key: int, request: Any, wants_reply: bool) -> None:
        try:
            result = await self._serve(key, request)
            if wants_reply:
                self._send(RETURN, number, result)
        except BaseException as error:  # A GeneratorExit from an awaited future skips the inner coroutines.
            self._raise(number, error)
        finally:
            self._serving.pop(number, None)

    def _reply(self, number: int, work: asyncio.Future[Any]) -> None:
        self._serving.pop(number, None)
        try:
            self._send(RETURN, number, work.result())
        except (Exception, asyncio.CancelledError) as error:
            self._raise(number, error)

    def _raise(self, number: int, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError):
            error = errors.TaskCancelled("the attempt has ended")
        self._send(RAISE, number, (type(error).__name__, _message(error)))

    def _send(self, kind: int, number: int, value: object, key: int = 0) -> None:
        is_json = False
        try:
            try:
                body = _encode(value)
            except UnicodeError, OverflowError:  # MessagePack has no lone surrogates or huge integers.
                body = json.dumps(msgspec.to_builtins(value, enc_hook=_as_builtin)).encode()
                is_json = True
        except (TypeError, ValueError, RecursionError) as error:
            raise errors.InvalidRequest(f"cannot encode an argument as JSON: {error}") from None
        if len(body) > FRAME_BYTES_MAX // 2:
            raise errors.PayloadTooLarge(f"the task's changes have {len(body)} bytes; write less in one task")
        self.send((kind, number, key, is_json, body), len(body) + 32)

    def write(self, data: bytes) -> None:
        # If a handler cancels all asyncio tasks, one of them may swallow the cancellation. Drop what it sends then.
        if not (self._owner and self._owner.cancelling()):
            super().write(data)


def resolved(result: object) -> asyncio.Future[Any]:
    """Return a future that is already done, with `result` as its value."""
    future = asyncio.get_running_loop().create_future()
    future.set_result(result)
    return future


def _message(error: BaseException) -> str:
    with contextlib.suppress(Exception):
        return (str(error) or type(error).__name__)[: 8 * ERROR_CHARS_MAX].encode(errors="replace").decode()
    return type(error).__name__


def _rebuild_error(name: str, message: str) -> errors.CoordinatorError:
    if name == "ConfigError":
        return errors.ConfigError([message])
    kind = _ERRORS.get(name, errors.CoordinatorError)
    return errors.DefiniteError(message) if kind is errors.Refused else kind(message)
