"""Make a streamed reply cheaper in a busy process: read it less often, and give the library fewer events.

    socket -> PacedBody -> the meter (../relay.py) -> MergedBody -> the provider's library

Both pass the reply on untouched until `pause_s()` is above 0. The meter always sees the provider's own events, so what
a call costs does not depend on the load.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import httpx2

from worker_agent.runtime.llm.chat.merging import merge_text

READ_ITERATIONS = 3
"""What is in the socket reaches the reader within this many iterations of the event loop. The rest is only later."""


class PacedBody(httpx2.AsyncByteStream):
    """Pauses for `pause_s()` after each piece, and then yields all that has arrived as the next one."""

    def __init__(self, source: Any, pause_s: Callable[[], float]) -> None:
        self._source = source
        self._pause_s = pause_s
        self._chunks: list[bytes] = []
        self._has_news = asyncio.Event()
        self._may_read = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    async def __aiter__(self) -> AsyncIterator[bytes]:
        chunks = aiter(self._source)
        async for chunk in chunks:
            yield chunk
            if self._pause_s():
                break
        else:
            return

        # The HTTP library cannot say whether its next chunk has arrived, so another task reads ahead.
        reader = asyncio.create_task(self._read(chunks))
        reader.add_done_callback(lambda _: self._has_news.set())
        self._reader = reader
        while self._chunks or not reader.done():
            if not reader.done():
                await self._pause()
            await self._has_news.wait()
            self._has_news.clear()
            if self._chunks:
                data = b"".join(self._chunks)
                self._chunks.clear()
                yield data
        reader.result()  # Raises its error, after all that came before it.

    async def _read(self, chunks: AsyncIterator[bytes]) -> None:
        async for chunk in chunks:
            self._chunks.append(chunk)
            self._has_news.set()
            await self._may_read.wait()

    async def _pause(self) -> None:
        """Let the reply collect in the socket, where it costs nothing, and then read it."""
        pause_s = self._pause_s()
        if not pause_s:
            self._may_read.set()
            return
        self._may_read.clear()
        await asyncio.sleep(pause_s)
        self._may_read.set()
        for _ in range(READ_ITERATIONS):
            await asyncio.sleep(0)

    async def aclose(self) -> None:
        try:
            if self._reader is not None:
                self._reader.cancel()
                await asyncio.gather(self._reader, return_exceptions=True)
        finally:
            await self._source.aclose()


class MergedBody(httpx2.AsyncByteStream):
    """Joins the text events within each piece of a body that is not compressed."""

    def __init__(self, source: Any, pause_s: Callable[[], float]) -> None:
        self._source = source
        self._pause_s = pause_s

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for data in self._source:
            yield merge_text(data) if self._pause_s() else data

    async def aclose(self) -> None:
        await self._source.aclose()
