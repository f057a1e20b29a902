"""Pass a streamed reply on to its caller, and meter it on the way.

A *pump* reads the stream ahead of the caller, into a buffer. A stream that the caller leaves unread therefore still
ends, is charged, and releases its reservation. A reply that is not whole ends in an exception instead of its
final event.

While the attempt emits a reply's text, an async pump reads once in each tick (output_ticks.py), and joins the text
events that have arrived. Otherwise the caller gets the provider's events unchanged, and at once.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Future, InvalidStateError, wait
from contextlib import closing, suppress
from contextvars import copy_context
from functools import cache, partial
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from worker_agent.common.model_errors import ModelRefusal, is_sent, transport_error
from worker_agent.runtime.llm.metered_http import requests_adapter
from worker_agent.runtime.llm.metered_http.charge import Charge, Failure, call_soon
from worker_agent.runtime.llm.metered_http.libraries import connection_error, library_of
from worker_agent.runtime.llm.metered_http.merging import count_events, merge_text
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.metered_http.stream_usage import UsageFilter
from worker_agent.runtime.output_ticks import Pace

DRAIN_S = 5.0
"""How long to wait for a reply's usage report after the caller has closed the stream."""


class MeteredStream:
    """Replaces the body of a streamed response with a buffer, which it fills and meters in the background.

    Call `start` or `start_blocking` once.
    """

    def __init__(
        self, request: Any, response: Any, receiver: Receiver, charge: Charge, *, hides_usage: bool = False
    ) -> None:
        self._request = request
        self._response = response
        self._receiver = receiver
        self._charge = charge
        self._buffer = _Buffer()
        self._usage_filter = UsageFilter() if hides_usage else None
        self._unsent: list[bytes] = []
        """Chunks that have been metered, but are not yet in the buffer that the caller reads."""
        self._pace: Pace | None = None
        self._texts_before = 0
        """The number of text pieces that the attempt had emitted before this reply's first text arrived."""
        self._held: list[bytes] = []
        """Chunks held back until the output batching timer (`Ticker`) next fires. They are not metered yet."""
        self.decided: Future[None] = Future()
        """Resolves when the reply has begun, or the stream has ended without one."""
        charge.on_attempt_end = self._on_attempt_end

    def _on_attempt_end(self) -> None:
        self._release_held()
        self._end(TaskCancelled("the attempt has ended"))

    def _end(self, last: Failure) -> None:
        """Tell the reader that the stream has ended, and what to raise."""
        self._buffer.put(last)
        self._decide()

    def _decide(self) -> None:
        with suppress(InvalidStateError):  # Another thread may be first, or the waiter may have cancelled it.
            self.decided.set_result(None)

    def _pass_on(self, decoded: bytes) -> None:
        """Meter decompressed bytes, and pass them to the caller unless they end a failed or truncated reply."""
        self._receiver.feed(decoded)
        self._unsent.append(decoded)
        if not self._receiver.hides_end():
            self._flush()
        if not self.decided.done() and self._receiver.has_begun:
            self._decide()

    def _flush(self, *, is_last: bool = False) -> None:
        data = b"".join(self._unsent)
        self._unsent.clear()
        if self._usage_filter:
            data = self._usage_filter.feed(data, is_last=is_last)
        if data and not self._charge.is_detached:
            self._buffer.put(data)

    def _complete(self) -> Failure:
        """Settle a stream that has ended, and return what its reader is to raise."""
        self._receiver.complete()
        failure = self._receiver.failure()
        self._charge.end(failure)
        if failure is None:
            self._flush(is_last=True)
            return None
        # A connection error would invite a retry, which cannot help here.
        return failure if isinstance(failure, ModelRefusal) else connection_error(self._request, failure)

    def _break_off(self, error: Exception) -> None:
        self._receiver.reading.is_billable &= is_sent(error)
        self._charge.end(transport_error(self._receiver.host, error))

    def _decoder(self, chunks: Iterable[bytes] | AsyncIterator[bytes]) -> Any:
        """Return an httpx response that decompresses `chunks`, and mark the caller's response as uncompressed."""
        headers = self._response.headers
        decoder = type(self._response)(200, headers=headers, content=chunks)
        if headers.pop("content-encoding", None):
            headers.pop("content-length", None)
        return decoder

    @property
    def _awaits_usage(self) -> bool:
        has_ended = bool(self._receiver.reading.reply.finish_reason) or self._receiver.is_done
        return has_ended and not self._charge.settled.done()

    # Async clients

    def start(self, pace: Pace | None) -> None:
        """Read the stream in an asyncio task on the current loop."""
        self._pace = pace
        source = self._response.stream
        loop = asyncio.get_running_loop()
        # With a context of its own, it is no branch of the handler, and can outlive the attempt.
        pump = loop.create_task(self._pump(source, self._decompressed(source)), context=copy_context())
        self._charge.cut_off = partial(call_soon, loop, pump.cancel)
        stream_type = _stream_type(library_of(self._response))
        self._response.stream = stream_type(source, self._buffer, partial(self._aclose, pump))

    def _decompressed(self, source: Any) -> Any:
        """Return the plain chunks of a body."""
        if "content-encoding" not in self._response.headers:
            return source
        return self._decoder(aiter(source)).aiter_bytes()

    async def _pump(self, source: Any, chunks: AsyncIterable[bytes]) -> None:
        last: Failure = None
        try:
            try:
                await self._read(chunks)
                last = self._complete()
            finally:
                await source.aclose()
        except Exception as error:
            last = error
            self._break_off(error)
        except BaseException:
            last = TaskCancelled("the attempt has ended")
            self._charge.abandon()
        finally:
            if self._charge.is_sent_first:
                self._end(last)
            else:  # The caller's next call may need the quota that this one has reserved.
                self._charge.settled.add_done_callback(lambda _: self._end(last))

    async def _read(self, chunks: AsyncIterable[bytes]) -> None:
        pace = self._pace
        try:
            async for chunk in chunks:
                if self._held:
                    self._held.append(chunk)
                elif pace and self._is_being_emitted(pace):
                    self._held.append(chunk)
                    pace.ticker.send_at_tick(self._release_held)
                    if _reads_backlog_at_once(self._response):
                        await pace.ticker.wait_to_read()  # Meanwhile the reply collects in the socket, at no cost.
                else:
                    self._pass_on(chunk)
        finally:
            self._release_held()

    def _is_being_emitted(self, pace: Pace) -> bool:
        """Return whether the reply's first text has been emitted, and neither a tool call nor its end has begun."""
        reading = self._receiver.reading
        if not reading.reply.text:
            self._texts_before = pace.emitted_texts
            return False
        if reading.calls_tool or reading.reply.finish_reason or self._receiver.is_done:
            return False
        # The reply's own text does not tell, because the library may take it for reasoning in <think> tags.
        return pace.emitted_texts > self._texts_before

    def _release_held(self) -> None:
        if not self._pace or not self._held:
            return
        self._pace.reply_released_s = asyncio.get_running_loop().time()
        arrived = b"".join(self._held)
        merged = merge_text(arrived) if "text/event-stream" in self._receiver.content_type else arrived
        # Each of the provider's events is at least one token, so that a call's charge does not depend on the tick.
        self._receiver.reading.pieces += count_events(arrived) - count_events(merged)
        self._held.clear()
        self._pass_on(merged)

    async def _aclose(self, pump: asyncio.Task[None]) -> None:
        self._release_held()
        task = asyncio.current_task()
        is_cancelled = bool(task and task.cancelling())
        try:
            if self._awaits_usage and not is_cancelled:
                await asyncio.wait([pump], timeout=DRAIN_S)
        finally:
            self._charge.leave(is_cancelled=is_cancelled)
            if not self._charge.is_read_to_end:
                pump.cancel()
        await self._charge.settlement()
        if not self._charge.is_detached:
            await asyncio.wait([pump])

    # Blocking clients

    def start_blocking(self) -> None:
        """Read the stream in a thread."""
        response = self._response
        if isinstance(response, requests_adapter.Response):
            source = response
            decoded = self._arriving(response.chunks())
            response.redirect(_BufferedStream(None, self._buffer, self._close))
        else:
            source = response.stream
            decoded = self._decoder(self._arriving(source)).iter_bytes()
            response.stream = _stream_type(library_of(response))(source, self._buffer, self._close)
        threading.Thread(target=self._pump_blocking, args=(source, decoded), name="model stream", daemon=True).start()

    def _arriving(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._charge.is_over:  # Only the pump's thread can safely close the connection.
                raise TaskCancelled("the attempt has ended")
            yield chunk

    def _pump_blocking(self, source: Any, decoded_chunks: Iterator[bytes]) -> None:
        last: Failure
        try:
            with closing(source):
                for decoded in decoded_chunks:
                    self._pass_on(decoded)
                last = self._complete()
        except Exception as error:
            last = error
            self._break_off(error)
        self._charge.settlement_blocking()
        self._end(last)

    def _close(self) -> None:
        # The garbage collector closes streams in any thread.
        if not self._charge.may_block:
            self._charge.leave()
            return
        if self._awaits_usage:
            wait([self._charge.settled], DRAIN_S)
        self._charge.leave()
        wait([self._charge.settled], DRAIN_S)


def _reads_backlog_at_once(response: Any) -> bool:
    """Return whether a response comes from httpcore's HTTP/1.1, which yields all that has arrived without suspending.

    HTTP/2 or an app's own transport may suspend for each chunk. If its pump paused, it would fall behind.
    """
    return "network_stream" in response.extensions and response.http_version == "HTTP/1.1"


class _Buffer:
    """Passes chunks, and then None or an exception, to one reader in any thread."""

    def __init__(self) -> None:
        self.items: deque[bytes | Failure] = deque()
        self.wake: Callable[[], object] = lambda: None

    def put(self, item: bytes | Failure) -> None:
        self.items.append(item)
        self.wake()


class _BufferedStream:
    """A replacement response body that yields the chunks of a `_Buffer`, to a blocking or an async reader."""

    def __init__(self, source: Any, buffer: _Buffer, close: Callable[[], Any]) -> None:
        self._source = source
        self._buffer = buffer
        self.close = self.aclose = close

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def __iter__(self) -> Iterator[bytes]:
        buffer = self._buffer
        arrival = threading.Event()
        buffer.wake = arrival.set
        while True:
            while not buffer.items:
                arrival.wait()
                arrival.clear()
            item = buffer.items.popleft()
            if item is None:
                return
            if isinstance(item, BaseException):
                raise item
            yield item

    async def __aiter__(self) -> AsyncIterator[bytes]:
        buffer = self._buffer
        loop = asyncio.get_running_loop()
        while True:
            while not buffer.items:
                arrival = loop.create_future()
                buffer.wake = partial(call_soon, loop, partial(_resolve, arrival))
                if not buffer.items:  # Another thread may have added one before `wake` was set.
                    await arrival
            item = buffer.items.popleft()
            if item is None:
                return
            if isinstance(item, BaseException):
                raise item
            yield item


@cache
def _stream_type(library: Any) -> Any:
    """Return a `_BufferedStream` that passes the library's type checks."""
    return type("BufferedStream", (_BufferedStream, library.SyncByteStream, library.AsyncByteStream), {})


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
