"""Meter one request of an httpx, httpx2 or requests client. The caller gets the provider's bytes unchanged.

The caller may be in any thread or event loop, so an asyncio task on the attempt's loop, the *holder*, holds the quota
reservation. A streamed response is read ahead of the caller. A stream that the caller leaves unread therefore still
ends, is charged, and releases its reservation.

Inside a step that an earlier attempt left unfinished, the holder may find the reply recorded. Nothing is sent then.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future, InvalidStateError, wait
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from worker_agent.errors import Suspended, Throttled
from worker_agent.runtime.llm import requests_adapter
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.errors import event_error, is_sent, status_error, transport_error
from worker_agent.runtime.llm.framing import Framing
from worker_agent.runtime.llm.health import OpenRequest, watch_request
from worker_agent.runtime.llm.providers import KeyOwner, host_of, record_rate_limit
from worker_agent.runtime.llm.reading import MALFORMED, PartialReply
from worker_agent.runtime.llm.recording import Recording
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.metrics import record

DRAIN_S = 5.0
"""How long to wait for a reply's usage report after the caller has closed the stream."""
_TEXT_OPERATIONS = ("chat", "text_completion")

Failure = BaseException | None
_log = logging.getLogger("task")
_holders: set[asyncio.Task[Failure]] = set()


class Exchange:
    """One request and its response. Call `send` or `send_blocking` once."""

    def __init__(
        self, meter: Meter, http: Any, request: ModelRequest, account: KeyOwner, is_trusted: bool = True
    ) -> None:
        """`http` is the library's request. `is_trusted` is false if the caller might cancel it to pay less."""
        self._meter = meter
        self._is_trusted = is_trusted
        self._providers = meter.resources.get(ModelEndpoint).providers
        self._reading = PartialReply(request)
        self._recording = Recording(meter.replay, http)
        self._admitted: Future[Any] = _signal()
        """Resolves to None to send the request, to an exception to refuse it, or to the recorded response."""
        self._settled = _signal()
        self._outcome: asyncio.Future[Callable[[], Failure]] = meter.loop.create_future()
        self._open: OpenRequest | None = None
        self._account = account
        self._host = host_of(request)
        self._framing = Framing()
        self._is_done = self._is_reserved = False
        self._sent_first_at_s = 0.0
        """When the request was sent without waiting for a reservation, or 0."""
        self._buffer = _Buffer()
        self._stop_reading: Callable[[], object] = lambda: None

    async def send(self, send: Callable[[], Awaitable[Any]]) -> Any:
        """Return the response of `send`, which makes the HTTP request.

        Raises:
            Throttled: The quota requires a wait. See also `Meter.call`.
        """
        _call_soon(self._meter.loop, self._start_holder)
        try:
            if asyncio.get_running_loop() is self._meter.loop:
                await asyncio.wrap_future(self._admitted)
            else:
                await asyncio.to_thread(self._admit_blocking)
            if recorded := self._admission():
                return recorded
            self._reading.is_billable = True
            response = await send()
            if self._is_stream(response):
                source, loop = response.stream, asyncio.get_running_loop()
                pump = loop.create_task(self._pump(response, source))
                self._stop_reading = partial(_call_soon, loop, pump.cancel)
                response.stream = _stream_type(type(response).__module__)(
                    source, self._buffer, partial(self._aclose, pump)
                )
                return response
            try:
                self._finish(response, await response.aread() if self._needs_body(response) else b"")
            except BaseException:
                await response.aclose()
                raise
        except BaseException as error:
            self._fail(error)
            await self.settlement()
            raise
        _raise_unless_providers(await self.settlement())
        return response

    def send_blocking(self, send: Callable[[], Any]) -> Any:
        """Do what `send` does, for a blocking client."""
        _call_soon(self._meter.loop, self._start_holder)
        try:
            self._admit_blocking()
            if recorded := self._admission():
                return recorded
            self._reading.is_billable = True
            response = send()
            if self._is_stream(response):
                self._start_pump_thread(response)
                return response
            try:
                self._finish(response, response.read() if self._needs_body(response) else b"")
            except BaseException:
                response.close()
                raise
        except BaseException as error:
            self._fail(error)
            self._settlement_blocking()
            raise
        _raise_unless_providers(self._settlement_blocking())
        return response

    def _admit_blocking(self) -> None:
        if not self._meter.wait_in_thread(self._admitted):
            self._meter.check(self._reading.request)
            self._sent_first_at_s = time.perf_counter()
            if not self._meter.sent_first:
                _log.warning(
                    "this async handler blocks the event loop during a model call, which stalls other tasks and is "
                    "charged only afterwards; use the async client, asyncio.to_thread, or a plain def handler"
                )
            self._meter.sent_first.append(self._settled)
            self._admit(None)

    def _admission(self) -> Any:
        """Return the recorded response, or None if the request is to be sent. Raises the error if it is refused."""
        if isinstance(decision := self._admitted.result(), BaseException):
            raise decision
        return decision

    def _admit(self, decision: object) -> bool:
        """Resolve `_admitted`. Return False if the holder or the caller has resolved it already."""
        try:
            self._admitted.set_result(decision)
        except InvalidStateError:
            return False
        return True

    async def settlement(self) -> Failure:
        """Wait until the call is charged, and return its failure, if any."""
        if asyncio.get_running_loop() is self._meter.loop:
            return await asyncio.wrap_future(self._settled)
        return await asyncio.to_thread(self._settlement_blocking)

    def _settlement_blocking(self) -> Failure:
        """Wait until the call is charged, and return its failure. Return None if the attempt's loop is blocked."""
        may_wait = not self._sent_first_at_s and asyncio._get_running_loop() is not self._meter.loop
        return self._settled.result() if may_wait and self._meter.wait_in_thread(self._settled) else None

    def _start_holder(self) -> None:
        self._holder = asyncio.create_task(self._hold())
        _holders.add(self._holder)
        self._holder.add_done_callback(self._on_settled)

    def _on_settled(self, holder: asyncio.Task[Failure]) -> None:
        _holders.discard(holder)
        failure = TaskCancelled("the attempt has ended") if holder.cancelled() else holder.result()
        self._admit(failure)
        self._settled.set_result(failure)

    async def _hold(self) -> Failure:
        try:
            if await self._recording.find() and not self._admitted.done() and self._admit(await self._recall()):
                return None
        except (Exception, Throttled, Suspended) as error:
            if self._admit(error):
                return error
        if not self._admitted.done():
            failure = await self._charge()
            if self._is_reserved or self._admit(failure):
                return failure
        return await self._charge(self._sent_first_at_s)

    async def _recall(self) -> Any:
        """Return the recorded response, and record the call as cached and free."""
        response, reading = self._recording.response(), PartialReply(self._reading.request)
        with suppress(*MALFORMED):
            if not self._has_events(response):
                reading.read(json.loads(response.read()))
            for event in Framing().feed(response.read()):
                reading.read_event(json.loads(event))
        await self._meter.record_cached(reading.request, reading.response())
        return response

    async def _charge(self, sent_at_s: float = 0) -> Failure:
        reading = self._reading
        try:
            async with self._providers.call(self._meter, reading, sent_at_s):
                self._is_reserved = True
                is_watched = self._providers.note_user(reading.request, self._account, self._meter.user)
                with watch_request(self._host) if is_watched else nullcontext() as self._open:
                    record("gpt_requests_per_min")
                    self._admit(None)
                    try:
                        conclude = await self._outcome
                    except asyncio.CancelledError:  # The attempt has ended.
                        reading.charges_most |= not self._is_done and not (
                            self._meter.is_cancelled and self._is_trusted
                        )
                        self._buffer.put(TaskCancelled("the attempt has ended"))
                        self._stop_reading()
                        raise
                    _raise(conclude())
                    if reading.reply.finish_reason or reading.is_counted:  # Not a stream that has ended early.
                        self._recording.save()
        except (Exception, Throttled) as error:
            return error
        return None

    def _end(self, conclude: Callable[[], Failure]) -> None:
        """Settle the call, unless it has ended already. `conclude` runs on the attempt's loop."""

        def resolve() -> None:
            if not self._admitted.done():
                self._holder.cancel()
            elif not self._outcome.done():
                self._outcome.set_result(conclude)

        _call_soon(self._meter.loop, resolve)

    def _is_stream(self, response: Any) -> bool:
        if self._account.is_shared:  # The autoscaler acts on it.
            record_rate_limit(response.headers)
        self._recording.content_type = response.headers.get("content-type", "")
        self._framing.is_binary = "amazon.eventstream" in self._recording.content_type
        return bool(response.is_success and not response.is_closed and self._has_events(response))

    def _has_events(self, response: Any) -> bool:
        kind = response.headers.get("content-type", "")
        return "event-stream" in kind or (bool(self._reading.request.parameters.get("stream")) and "json" not in kind)

    def _needs_body(self, response: Any) -> bool:
        return response.is_closed or not response.is_success or self._reading.request.operation != "speech"

    def _finish(self, response: Any, body: bytes) -> None:
        reading = self._reading
        if not response.is_success:
            reading.is_billable, text = False, body.decode(errors="replace")
            self._end(
                lambda: status_error(self._host, response.status_code, response.headers, text, self._account.keys)
            )
            return
        self._recording.chunks.append(body)
        if self._has_events(response):
            self._feed(body)
        else:
            try:
                reading.read(json.loads(body))
            except MALFORMED:
                reading.charges_most = True
        self._complete()

    def _feed(self, data: bytes) -> None:
        pieces = self._reading.pieces
        for event in self._framing.feed(data):
            self._is_done |= event == b"[DONE]"
            with suppress(*MALFORMED):
                self._reading.read_event(json.loads(event))
        if self._open and self._reading.pieces > pieces:
            self._open.on_reply()

    def _complete(self) -> None:
        self._feed(b"\n")
        self._is_done, reading = True, self._reading
        reading.charges_most |= reading.request.operation not in _TEXT_OPERATIONS
        self._end(lambda: event_error(self._host, reading.error, self._account.keys) if reading.error else None)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Exception):
            self._reading.is_billable &= is_sent(error)
            self._end(partial(transport_error, self._host, error))
        else:
            self._leave(is_cancelled=True)

    def _leave(self, is_cancelled: bool = False) -> None:
        """End a call that its caller no longer reads.

        Hidden reasoning may have used the whole reservation, so that is charged, unless a trusted caller was cancelled
        or the usage is known.
        """

        def conclude() -> Failure:
            if self._reading.error:  # Clients stop reading at such an event.
                return event_error(self._host, self._reading.error, self._account.keys)
            if self._is_done or self._reading.is_counted:
                return None
            self._reading.charges_most |= not ((is_cancelled or self._meter.is_cancelled) and self._is_trusted)
            return asyncio.CancelledError()

        self._end(conclude)

    async def _pump(self, response: Any, source: Any) -> None:
        async def tee() -> AsyncIterator[bytes]:
            async for chunk in source:
                arrived.append(chunk)
                yield chunk

        arrived: list[bytes] = []
        last: Failure = None
        try:
            try:
                async for data in type(response)(200, headers=response.headers, content=tee()).aiter_bytes():
                    self._pass_on(data, arrived)
                self._pass_on(b"", arrived)
                self._complete()
            finally:
                await source.aclose()
        except BaseException as error:
            last = error if isinstance(error, Exception) else TaskCancelled("the attempt has ended")
            self._fail(error) if isinstance(error, Exception) else self._leave()
        finally:
            if self._sent_first_at_s:
                self._buffer.put(last)
            else:
                self._settled.add_done_callback(lambda _: self._buffer.put(last))

    def _start_pump_thread(self, response: Any) -> None:
        if isinstance(response, requests_adapter.Response):
            pump = partial(self._pump_blocking, response.chunks(), iter, response.close)
            response.redirect(_BufferedStream(None, self._buffer, self._close))
        else:

            def decode(chunks: Iterator[bytes]) -> Any:
                return type(response)(200, headers=response.headers, content=chunks).iter_bytes()

            pump = partial(self._pump_blocking, source := response.stream, decode, source.close)
            response.stream = _stream_type(type(response).__module__)(source, self._buffer, self._close)
        threading.Thread(target=pump, name="model stream", daemon=True).start()

    def _pump_blocking(self, source: Any, decode: Callable[[Iterator[bytes]], Any], close: Callable[[], None]) -> None:
        def tee() -> Iterator[bytes]:
            for chunk in source:
                if self._settled.done():  # Only this thread can safely close the connection.
                    raise TaskCancelled("the attempt has ended")
                arrived.append(chunk)
                yield chunk

        arrived: list[bytes] = []
        last: Failure = None
        try:
            try:
                for data in decode(tee()):
                    self._pass_on(data, arrived)
                self._pass_on(b"", arrived)
                self._complete()
            finally:
                close()
        except Exception as error:
            self._fail(last := error)
        self._settlement_blocking()
        self._buffer.put(last)

    def _pass_on(self, decoded: bytes, arrived: list[bytes]) -> None:
        """Meter some bytes before the caller sees them."""
        self._recording.chunks.append(decoded)
        self._feed(decoded)
        if arrived:
            self._buffer.put(b"".join(arrived))
            arrived.clear()

    @property
    def _awaits_usage(self) -> bool:
        return bool(self._reading.reply.finish_reason or self._is_done) and not self._settled.done()

    async def _aclose(self, pump: asyncio.Task[None]) -> None:
        task = asyncio.current_task()
        is_cancelled = bool(task and task.cancelling())
        try:
            if self._awaits_usage and not is_cancelled:
                await asyncio.wait([pump], timeout=DRAIN_S)
        finally:
            self._leave(is_cancelled)
            pump.cancel()
        await asyncio.wait([pump])
        await self.settlement()

    def _close(self) -> None:
        # The garbage collector closes streams in any thread.
        if self._sent_first_at_s or asyncio._get_running_loop() is self._meter.loop:
            self._leave()
            return
        if self._awaits_usage:
            wait([self._settled], DRAIN_S)
        self._leave()
        wait([self._settled], DRAIN_S)


class _Buffer:
    """Passes chunks, and then None or an exception, to one reader in any thread."""

    def __init__(self) -> None:
        self.items: deque[bytes | Failure] = deque()
        self.wake: Callable[[], object] = lambda: None

    def put(self, item: bytes | Failure) -> None:
        self.items.append(item)
        self.wake()


class _BufferedStream:
    """The body of a response."""

    def __init__(self, source: Any, buffer: _Buffer, close: Callable[[], Any]) -> None:
        self._source = source
        self._buffer = buffer
        self.close = self.aclose = close

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def __iter__(self) -> Iterator[bytes]:
        buffer, arrival = self._buffer, threading.Event()
        buffer.wake = arrival.set
        while True:
            if not buffer.items:
                arrival.wait()
                arrival.clear()
            elif isinstance(item := buffer.items.popleft(), bytes):
                yield item
            else:
                return _raise(item)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        # Not an asyncio.Event, which would make the handler look idle to a durable wait in another branch.
        buffer, loop = self._buffer, asyncio.get_running_loop()
        while True:
            if not buffer.items:
                buffer.wake = partial(_call_soon, loop, partial(_resolve, arrival := loop.create_future()))
                if not buffer.items:
                    await arrival
            elif isinstance(item := buffer.items.popleft(), bytes):
                yield item
            else:
                _raise(item)
                return


@cache
def _stream_type(module: str) -> Any:
    library = sys.modules[module.partition(".")[0]]
    return type("BufferedStream", (_BufferedStream, library.SyncByteStream, library.AsyncByteStream), {})


def _signal() -> Future[Failure]:
    """Return a future that its waiters cannot cancel."""
    (future := Future[Failure]()).set_running_or_notify_cancel()
    return future


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _call_soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    if asyncio._get_running_loop() is loop:
        function()
        return
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(function)


def _raise(failure: Failure) -> None:
    if failure is not None:
        raise failure


def _raise_unless_providers(failure: Failure) -> None:
    """Raise only Throttled or TaskCancelled. The client handles provider errors with its own exceptions and retries."""
    if isinstance(failure, Throttled | TaskCancelled):
        raise failure
