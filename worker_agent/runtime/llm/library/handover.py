"""Pass a Pydantic AI stream from the asyncio task that reads it to its caller, so that it can outlive the caller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

from pydantic_ai.messages import ModelResponse, ModelResponseStreamEvent
from pydantic_ai.models import StreamedResponse


class Handover:
    """Passes the events of a stream from a background asyncio task to the caller, one at a time.

    An event is read only when the caller asks for it, so that the stream's `get` never returns content that the caller
    has not received as events.
    """

    def __init__(self) -> None:
        self._opened: asyncio.Future[StreamedResponse] = asyncio.Future()
        self._events: asyncio.Queue[ModelResponseStreamEvent | None] = asyncio.Queue()
        self._wanted = asyncio.Event()
        self._has_caller = True

    async def read(self, stream: StreamedResponse) -> None:
        """Read a stream to its end."""
        self._opened.set_result(stream)
        await self._wanted.wait()
        async for event in stream:
            if self._has_caller:
                self._wanted.clear()
                self._events.put_nowait(event)
                await self._wanted.wait()

    async def open(self, reader: asyncio.Task[ModelResponse]) -> StreamedResponse:
        """Wait until the stream has opened, and return a proxy of it for the caller to iterate.

        `reader` is the asyncio task that calls `read`. Its errors are raised here, or during the iteration.
        """
        reader.add_done_callback(lambda _: self._events.put_nowait(None))
        outcomes: list[asyncio.Future[Any]] = [self._opened, reader]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if reader.done():
            reader.result()
        return cast(StreamedResponse, _WithEvents(self._opened.result(), self._iterate(reader)))

    def close(self) -> None:
        """Let `read` go on without the caller."""
        self._has_caller = False
        self._wanted.set()

    async def _iterate(self, reader: asyncio.Task[ModelResponse]) -> AsyncIterator[ModelResponseStreamEvent]:
        while True:
            self._wanted.set()
            event = await self._events.get()
            if event is None:
                reader.result()
                return
            yield event


class _WithEvents:
    """A proxy that forwards attribute access to `stream`, but yields `events` when iterated.

    Pydantic AI wraps a stream's `_event_iterator`, and closes it when the caller leaves. That must be the caller's
    iterator, because the reader is still using the stream's own.
    """

    def __init__(self, stream: StreamedResponse, events: AsyncIterator[ModelResponseStreamEvent]) -> None:
        vars(self).update(stream=stream, _event_iterator=events)

    def __aiter__(self) -> Any:
        return self._event_iterator

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name == "_event_iterator":
            vars(self)[name] = value
        else:
            setattr(self.stream, name, value)
