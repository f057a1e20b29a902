"""Two-way calls between the executor and a handler process.

A frame is a 4-byte length and a JSON array of the messages from one event-loop turn. A message is
[number, method, arguments] for a call, [number, "return", value] or [number, "raise", [type, message]] for its reply.
[number, "interrupt", null] cancels a call, which still gets a reply. [null, "note", arguments] gets none, and costs
no asyncio task.

A call is a `Request`. Its method is the class name in snake case, and its arguments are the fields in order. Both ends
validate what they receive against the declared types, so a message can only create a request from the receiver's list.
After an upgrade in place, a running worker starts handler processes from the new code, so keep the format compatible.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, Generic, TypeVar, get_args

from pydantic import TypeAdapter
from pydantic_core import ArgsKwargs

from coordinator.common.model import errors
from coordinator.features.tasks.model import BATCH_BYTES, ERROR_CHARS_MAX
from worker_agent.sdk.runtime import R, Request, Response

ENDPOINT_VARIABLE = "TASK_EXECUTOR_ENDPOINT"
"""Holds "PORT:TOKEN". The handler process connects on loopback, which works on every platform, and sends the token.
The first frame that it receives is not JSON but a `Snapshot.content`, and tells it to import the app."""
FRAME_BYTES_MAX = 64 << 20

Q = TypeVar("Q")

_ERRORS = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, errors.CoordinatorError)
}


def _as_object(value: Any) -> dict[str, Any]:
    if not hasattr(value, "__dataclass_fields__"):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return {name: getattr(value, name) for name in value.__dataclass_fields__}


_encode = json.JSONEncoder(separators=(",", ":"), check_circular=False, default=_as_object).encode


@cache
def _method(kind: type) -> str:
    return re.sub(r"\B(?=[A-Z])", "_", kind.__name__).lower()


@cache
def _result_validator(kind: Any) -> Callable[[object], Any]:
    (result_type,) = get_args(kind.__orig_bases__[0])
    return TypeAdapter(result_type).validator.validate_python


class RequestDecoder(Generic[Q]):
    """Turns incoming calls into the requests that one end serves."""

    def __init__(self, union: object) -> None:
        """Accept the members of `union`, which must be Q."""
        self._validators = {_method(kind): TypeAdapter(kind).validator for kind in get_args(union)}

    def decode(self, method: str, arguments: list[object]) -> Q:
        """Return the request of a call. Raises ValueError for an unknown method or invalid arguments."""
        if method not in self._validators:
            raise ValueError(f"unknown method {method!r}; restart the worker if its code was upgraded")
        request: Q = self._validators[method].validate_python(ArgsKwargs(tuple(arguments)))
        return request


class ChannelClosed(Exception):
    """The other process has exited or closed the connection."""


class Channel:
    """One end of the connection. Each incoming call runs `serve(method, arguments)` in its own task, in order."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        serve: Callable[[str, list[Any]], Awaitable[Response]],
        take_note: Callable[..., None] | None = None,
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._serve = serve
        self._take_note = take_note
        self._loop = asyncio.get_running_loop()
        self._done: asyncio.Future[Any] = self._loop.create_future()
        self._done.set_result(None)
        self._numbers = itertools.count()
        self._replies: dict[int, tuple[type, asyncio.Future[Any]]] = {}
        self._serving: dict[int, asyncio.Task[None]] = {}
        self._running: asyncio.Task[Any] | None = None
        self._unsent: list[str] = []
        self._unsent_bytes = 0

    @property
    def is_closed(self) -> bool:
        """Whether the connection has ended."""
        return self._writer.is_closing()

    def call(self, request: Request[R], *prefix: int, is_interruptible: bool = False) -> asyncio.Future[R]:
        """Call the other end. `prefix` precedes the arguments. The future raises CoordinatorError or ChannelClosed.

        Cancelling the future stops the work at the other end only if the call `is_interruptible`.

        Raises:
            InvalidRequest: The arguments have no JSON form, or the caller runs on another event loop.
        """
        if asyncio.get_running_loop() is not self._loop:
            raise errors.InvalidRequest("ctx was used on another event loop; use it on the handler's own")
        reply: asyncio.Future[R] = self._loop.create_future()
        if self._writer.is_closing():
            reply.set_exception(ChannelClosed())
        else:
            kind: type = type(request)
            self._send(number := next(self._numbers), _method(kind), (*prefix, *vars(request).values()))
            self._replies[number] = kind, reply
            if is_interruptible:
                reply.add_done_callback(lambda _: self._send(number, "interrupt", None) if reply.cancelled() else None)
        return reply

    def note(self, *arguments: object) -> asyncio.Future[Any]:
        """Have the other end call its `take_note`, in order with the calls. Return a future that is done."""
        self._send(None, "note", arguments)
        return self._done

    async def run(self) -> None:
        """Handle messages until the connection ends or carries an invalid frame, then fail the pending calls."""
        self._running = asyncio.current_task()
        try:
            with contextlib.suppress(OSError, EOFError, ValueError, TypeError, KeyError):
                while (size := int.from_bytes(await self._reader.readexactly(4))) <= FRAME_BYTES_MAX:
                    for message in json.loads(await self._reader.readexactly(size)):
                        self._receive(*message)
        finally:
            self._writer.transport.abort()
            for task in self._serving.values():
                task.cancel()
            for _, reply in self._replies.values():
                if not reply.done():
                    reply.set_exception(ChannelClosed())
                    reply.exception()  # The caller may have stopped waiting; do not log it as unhandled.

    def _receive(self, number: int, method: str, value: Any) -> None:
        if method == "note" and self._take_note:
            self._loop.call_soon(self._take_note, *value)  # Earlier calls have not started yet.
            return
        if method == "interrupt":
            if task := self._serving.get(number):
                self._loop.call_soon(task.cancel)  # A task that is cancelled before it starts would not reply.
            return
        if method not in ("return", "raise"):
            self._serving[number] = self._loop.create_task(self._answer(number, method, value))
            return
        kind, reply = self._replies[number]
        if reply.cancelled():
            pass
        elif method == "return":
            reply.set_result(_result_validator(kind)(value))
        else:
            reply.set_exception(_rebuild_error(*value))
        del self._replies[number]  # Last, so that `run` fails the call if its reply is invalid.

    async def _answer(self, number: int, method: str, arguments: list[Any]) -> None:
        try:
            self._send(number, "return", await self._serve(method, arguments))
        except asyncio.CancelledError:
            self._send(number, "raise", ("TaskCancelled", "the attempt has ended"))
        except BaseException as error:  # A GeneratorExit from an awaited future skips the inner coroutines.
            self._send(number, "raise", (type(error).__name__, _message(error)))
        finally:
            del self._serving[number]

    def _send(self, *message: Any) -> None:
        try:
            text = _encode(message)
        except (TypeError, ValueError, RecursionError) as error:
            raise errors.InvalidRequest(f"cannot encode an argument as JSON: {error}") from None
        if len(text) > FRAME_BYTES_MAX // 2:
            raise errors.PayloadTooLarge(f"the task's changes have {len(text)} bytes; write less in one task")
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(text)
        self._unsent_bytes += len(text)
        if self._unsent_bytes >= BATCH_BYTES:
            self._flush()

    def send_frame(self, frame: bytes) -> None:
        """Send a frame at once, unless the connection has ended."""
        # If a handler cancels all asyncio tasks, another one may swallow that. What it sends then must not count.
        if not self._writer.is_closing() and not (self._running and self._running.cancelling()):
            self._writer.write(len(frame).to_bytes(4) + frame)

    def _flush(self) -> None:
        if self._unsent:
            self.send_frame(f"[{','.join(self._unsent)}]".encode())
        self._unsent.clear()
        self._unsent_bytes = 0


def _message(error: BaseException) -> str:
    with contextlib.suppress(Exception):
        return (str(error) or type(error).__name__)[: 8 * ERROR_CHARS_MAX].encode(errors="replace").decode()
    return type(error).__name__


def _rebuild_error(name: str, message: str) -> errors.CoordinatorError:
    if name == "ConfigError":
        return errors.ConfigError([message])
    kind = _ERRORS.get(name, errors.CoordinatorError)
    return errors.DefiniteError(message) if kind is errors.Refused else kind(message)
