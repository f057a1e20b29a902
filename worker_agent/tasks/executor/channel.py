"""Two-way calls between the executor and a handler process.

A frame is a 4-byte length and a JSON array of the messages from one event-loop turn. A message is
[number, method, arguments] for a call, [number, "return", value] or [number, "raise", [type, message]] for its reply.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections.abc import Awaitable, Callable
from typing import Any

from coordinator.common.model import errors
from coordinator.features.tasks.model import BATCH_BYTES

ENDPOINT_VARIABLE = "TASK_EXECUTOR_ENDPOINT"
"""Holds "PORT:TOKEN". The handler process connects on loopback, which works on every platform, and sends the token."""
FRAME_BYTES_MAX = 64 << 20

_encode = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class ChannelClosed(Exception):
    """The other process has exited or closed the connection."""


class Channel:
    """One end of the connection. Each incoming call runs `serve(method, *arguments)` in its own task, in order."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, serve: Callable[..., Awaitable[Any]]
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._serve = serve
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self._serving: dict[int, asyncio.Task[None]] = {}
        self._unsent: list[str] = []
        self._unsent_bytes = 0

    def call(self, method: str, *arguments: Any) -> asyncio.Future[Any]:
        """Call the other end. The future raises its CoordinatorError, or ChannelClosed."""
        reply = self._loop.create_future()
        if self._writer.is_closing():
            reply.set_exception(ChannelClosed())
        else:
            self._send(number := next(self._numbers), method, arguments)
            self._replies[number] = reply
        return reply

    async def run(self) -> None:
        """Handle messages until the connection ends or carries an invalid frame, then fail the pending calls."""
        try:
            with contextlib.suppress(OSError, EOFError, ValueError, TypeError, KeyError):
                while (size := int.from_bytes(await self._reader.readexactly(4))) <= FRAME_BYTES_MAX:
                    for message in json.loads(await self._reader.readexactly(size)):
                        self._receive(*message)
        finally:
            self._writer.transport.abort()
            for task in self._serving.values():
                task.cancel()
            for reply in self._replies.values():
                if not reply.done():
                    reply.set_exception(ChannelClosed())
                    reply.exception()  # The caller may have stopped waiting; do not log it as unhandled.

    def _receive(self, number: int, method: str, value: Any) -> None:
        if method not in ("return", "raise"):
            self._serving[number] = self._loop.create_task(self._answer(number, method, value))
        elif (reply := self._replies.pop(number)).cancelled():
            pass
        elif method == "return":
            reply.set_result(value)
        else:
            reply.set_exception(_rebuild_error(*value))

    async def _answer(self, number: int, method: str, arguments: list[Any]) -> None:
        try:
            self._send(number, "return", await self._serve(method, *arguments))
        except asyncio.CancelledError:
            self._send(number, "raise", ("TaskCancelled", "the attempt has ended"))
        except Exception as error:
            self._send(number, "raise", (type(error).__name__, str(error)))
        finally:
            del self._serving[number]

    def _send(self, *message: Any) -> None:
        text = _encode(message)
        if len(text) > FRAME_BYTES_MAX // 2:
            raise errors.PayloadTooLarge(f"the task's changes have {len(text)} bytes; write less in one task")
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(text)
        self._unsent_bytes += len(text)
        if self._unsent_bytes >= BATCH_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._unsent and not self._writer.is_closing():
            frame = f"[{','.join(self._unsent)}]".encode()
            self._writer.write(len(frame).to_bytes(4) + frame)
        self._unsent.clear()
        self._unsent_bytes = 0


def _rebuild_error(name: str, message: str) -> errors.CoordinatorError:
    if name == "ConfigError":
        return errors.ConfigError([message])
    kind: type[errors.CoordinatorError] = getattr(errors, name, errors.CoordinatorError)
    return errors.DefiniteError(message) if kind is errors.Refused else kind(message)
