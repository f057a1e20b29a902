"""Meter one request of an httpx, httpx2 or requests client.

The caller gets the provider's response unchanged, with six exceptions:

- A stream is decompressed. While the attempt emits the text of an async client's stream, consecutive text events are
  batched and merged (stream.py).
- A stream's usage is left out if only the meter has asked for it (stream_usage.py).
- Inside a step that an earlier attempt left unfinished, that attempt's reply may be reused. Nothing is sent then.
- Half an answer is an error (ending.py). A stream without its final event raises the library's connection error. A tool
  call that is cut off becomes the status 400, which no client retries, or in a stream raises ModelRefusal.
- So is an error after the status 200, if an app's client would report it without the request. Frameworks keep only the
  text of `response.failed`, for example, and outages.py could not tell their exception from the app's own.
- During an outage, a call that is only a part of a step is sent again (replay/operations/resending.py). That happens
  only while the caller has seen nothing of the response. Each try has its own reservation. A provider may refuse
  a request inside its stream, so such a caller gets a stream only once its output has begun.

charge.py holds the reservation, receiver.py reads the reply, and stream.py passes a stream on.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future, InvalidStateError
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from coordinator.common.model.usage import Usage
from worker_agent.common.model_errors import (
    ModelOutage,
    ModelRefusal,
    is_sent,
    refusal_json,
    transport_error,
)
from worker_agent.errors import Throttled
from worker_agent.runtime.llm.metered_http.charge import Charge, Failure, call_soon
from worker_agent.runtime.llm.metered_http.closing import current_charge
from worker_agent.runtime.llm.metered_http.libraries import connection_error, make_response, without_body_headers
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.metered_http.recording import Recording
from worker_agent.runtime.llm.metered_http.stream import MeteredStream
from worker_agent.runtime.llm.metered_http.stream_usage import UsageFilter, UsageOption
from worker_agent.runtime.llm.provider_errors import status_error
from worker_agent.runtime.llm.providers import KeyOwner, record_rate_limit
from worker_agent.runtime.llm.recognition import is_signed_for_aws
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.output_ticks import Pace
from worker_agent.runtime.replay.operations.resending import DELAY_S_MAX, WAIT_S_MAX

SIGNED_WAIT_S_MAX = 240.0
"""The longest time to keep resending an AWS-signed request during an outage.

AWS refuses a signature that is five minutes old. The client's own retry signs the request anew.
"""
STALL_S_MAX = 30.0
"""How much longer than the longest retry delay a blocking client waits for the attempt's event loop.

The client then stops retrying, because the event loop may itself be waiting for the client's thread.
"""


class Exchange:
    """Sends and meters one HTTP request to a model, with retries in an outage. Call `send` or `send_blocking` once."""

    def __init__(
        self,
        meter: Meter,
        http: Any,
        request: ModelRequest,
        account: KeyOwner,
        *,
        is_trusted: bool = True,
        is_recorded: bool = True,
        hides_errors: bool = False,
        is_client_closed: Callable[[], bool] = lambda: False,
        usage_option: UsageOption | None = None,
    ) -> None:
        """`http` is the library's request. `is_trusted` is false if the caller might cancel it to pay less.

        `hides_errors` (see `Receiver.hides_error`), `is_client_closed` and `usage_option` are for an app's own client.
        """
        self._meter = meter
        self._http = http
        self._request = request
        self._account = account
        self._is_trusted = is_trusted
        self._hides_errors = hides_errors
        self._is_client_closed = is_client_closed
        self._usage_option = usage_option
        self._recording = Recording(meter.replay, http, is_enabled=is_recorded)
        self._wait = meter.replay.provider_wait(SIGNED_WAIT_S_MAX if is_signed_for_aws(http) else WAIT_S_MAX)
        self.is_wanted: Callable[[], bool] = lambda: True
        """Returns whether the caller still wants the response.

        It is called before each retry, and `send` also calls it before the first try. Replace it if the caller can go
        away without cancelling `send`.
        """
        self._is_streamed = False
        """Whether a stream has begun that is no mere refusal. After that, the request is never sent again."""
        self._has_stream = False
        """Whether a `MeteredStream` reads the response, and ends the call."""
        self._begin_try()

    def _begin_try(self) -> None:
        user_agent = self._http.headers.get("user-agent", "")
        self._receiver = Receiver(self._request, self._account, hides_errors=self._hides_errors, user_agent=user_agent)
        self._charge = Charge(self._meter, self._receiver, self._recording, is_trusted=self._is_trusted)
        self._charge.is_client_closed = self._is_client_closed

    async def send(self, send: Callable[[Any], Awaitable[Any]]) -> Any:
        """Return the response of `send`, which takes the library's request and sends it.

        Raises:
            Throttled: The quota requires a wait. See also `Meter.call`.
        """
        option = self._usage_option
        send_request = partial(option.send, send) if option else partial(send, self._http)
        try:
            while True:
                try:
                    response = await self._send_once(send_request)
                except Exception:
                    if not await self._await_next_try():
                        raise
                else:
                    if not await self._await_next_try():
                        return response
                self._begin_try()
        finally:
            self._end_wait()

    def send_blocking(self, send: Callable[[Any], Any]) -> Any:
        """Do what `send` does, for a blocking client. It never waits for a provider on the attempt's loop."""
        option = self._usage_option
        send_request = partial(option.send_blocking, send) if option else partial(send, self._http)
        try:
            while True:
                try:
                    response = self._send_once_blocking(send_request)
                except Exception:
                    if not self._await_next_try_blocking():
                        raise
                else:
                    if not self._await_next_try_blocking():
                        return response
                self._begin_try()
        finally:
            self._end_wait()

    async def settlement(self) -> Failure:
        """Wait until the last try is charged, and return its failure, if any."""
        return await self._charge.settlement()

    def usage(self) -> Usage:
        """Return the tokens that the last try has used so far."""
        return self._receiver.reading.usage()

    # Between two tries

    def _outage(self) -> ModelOutage | None:
        """Return the outage that the try has met, if it came before the first event of a reply."""
        settled = self._charge.settled
        if self._is_streamed or self._charge.is_sent_first or not settled.done():
            return None
        failure = settled.result()
        return failure if isinstance(failure, ModelOutage) else None

    async def _await_next_try(self) -> bool:
        """Wait for the retry delay if the last try met an outage. Return whether to send the request again."""
        outage = self._outage()
        if self._wait is None or outage is None:
            return False
        waiting = asyncio.run_coroutine_threadsafe(self._wait.wait(outage), self._meter.loop)
        return await asyncio.wrap_future(waiting) and self.is_wanted()

    def _await_next_try_blocking(self) -> bool:
        outage = self._outage()
        if self._wait is None or outage is None or not self._charge.may_block:
            return False
        waiting = asyncio.run_coroutine_threadsafe(self._wait.wait(outage), self._meter.loop)
        try:
            return waiting.result(timeout=outage.delay_s + DELAY_S_MAX + STALL_S_MAX) and self.is_wanted()
        except TimeoutError, CancelledError:
            waiting.cancel()
            return False

    def _end_wait(self) -> None:
        if self._wait is None:
            return
        if self._outage() is None:
            self._wait.note_answer()
        if self._wait.has_begun:
            call_soon(self._meter.loop, self._wait.close)

    # One try

    async def _send_once(self, send: Callable[[], Awaitable[Any]]) -> Any:
        try:
            recorded = await self._charge.admit()
            if recorded is not None:
                return self._hide_usage(recorded, recorded.read())
            if not self.is_wanted():
                raise ConnectionAbortedError("the caller has gone while the request waited for its quota")
            self._receiver.reading.is_billable = True
            transfer = self._transfer_in_task if self._charge.is_read_to_end else self._transfer
            response = await transfer(send)
        except BaseException:
            self._charge.leave(is_cancelled=True)
            await self._charge.settlement()
            raise
        if not self._has_stream:
            _raise_unless_providers(await self._charge.settlement())
        return response

    def _send_once_blocking(self, send: Callable[[], Any]) -> Any:
        try:
            recorded = self._charge.admit_blocking()
            if recorded is not None:
                return self._hide_usage(recorded, recorded.read())
            self._receiver.reading.is_billable = True
            transfer = self._transfer_in_thread if self._charge.is_read_to_end else self._transfer_blocking
            response = transfer(send)
        except BaseException:
            self._charge.leave(is_cancelled=True)
            self._charge.settlement_blocking()
            raise
        if not self._has_stream:
            _raise_unless_providers(self._charge.settlement_blocking())
        return response

    async def _transfer(self, send: Callable[[], Awaitable[Any]]) -> Any:
        """Send the request, and read the response or start to pass it on."""
        try:
            response = await send()
            self._read_headers(response)
            if self._has_stream:
                await self._start_stream(response)
                return response
            try:
                body = await response.aread() if self._needs_body(response) else b""
            except BaseException:
                await response.aclose()
                raise
            return self._finish(response, body)
        except BaseException as error:
            self._fail(error)
            raise

    def _transfer_blocking(self, send: Callable[[], Any]) -> Any:
        try:
            response = send()
            self._read_headers(response)
            if self._has_stream:
                self._start_stream_blocking(response)
                return response
            try:
                body = response.read() if self._needs_body(response) else b""
            except BaseException:
                response.close()
                raise
            return self._finish(response, body)
        except BaseException as error:
            self._fail(error)
            raise

    async def _transfer_in_task(self, send: Callable[[], Awaitable[Any]]) -> Any:
        """Do what `_transfer` does, but let it go on if the caller is stopped."""
        outcome = _Outcome(self._charge)

        async def transfer() -> None:
            current_charge.set(self._charge)
            try:
                outcome.succeed(await self._transfer(send))
            except BaseException as error:
                outcome.fail(error)

        task = asyncio.create_task(transfer(), context=copy_context())  # So it is no branch of the handler.
        self._charge.cut_off = partial(call_soon, task.get_loop(), task.cancel)
        return await asyncio.wrap_future(outcome.future)

    def _transfer_in_thread(self, send: Callable[[], Any]) -> Any:
        """Run `_transfer_blocking` in its own thread, so that it can continue after the attempt has ended.

        The caller then gets TaskCancelled at once. A handler that went on waiting would get its process replaced.
        """
        outcome = _Outcome(self._charge)

        def transfer() -> None:
            current_charge.set(self._charge)
            try:
                outcome.succeed(self._transfer_blocking(send))
            except BaseException as error:
                outcome.fail(error)

        threading.Thread(target=copy_context().run, args=(transfer,), name="model call", daemon=True).start()
        return outcome.future.result()

    async def _start_stream(self, response: Any) -> None:
        """Start to read a stream. If the request could be sent again, wait until it is known whether it must be."""
        stream = self._stream_of(response)
        stream.start(self._pace())
        if self._wait is None or self._charge.is_sent_first:
            return
        try:
            await asyncio.wrap_future(stream.decided)
        except BaseException:
            await response.aclose()
            raise
        self._is_streamed = self._receiver.reading.is_charged

    def _start_stream_blocking(self, response: Any) -> None:
        stream = self._stream_of(response)
        stream.start_blocking()
        if self._wait is None or not self._charge.may_block:
            return
        stream.decided.result()
        self._is_streamed = self._receiver.reading.is_charged

    def _stream_of(self, response: Any) -> MeteredStream:
        return MeteredStream(
            self._http, response, self._receiver, self._charge, hides_usage=self._usage_option is not None
        )

    def _pace(self) -> Pace | None:
        """Return the attempt's `Pace`, which batches streamed text, or None if this stream must not be batched.

        Batching works only on the attempt's own event loop.
        """
        if asyncio.get_running_loop() is not self._meter.loop:
            return None
        return self._meter.replay.writer.pace

    def _read_headers(self, response: Any) -> None:
        if self._account.is_shared:  # The autoscaler acts on it.
            record_rate_limit(response.headers)
        self._receiver.begin(response.headers.get("content-type", ""))
        self._is_streamed = response.is_success and self._receiver.has_events
        self._has_stream = self._is_streamed and not response.is_closed

    def _needs_body(self, response: Any) -> bool:
        """Return whether to read the whole body before returning the response.

        Only generated speech is left unread. It reports no usage, and the caller may want to play it as it arrives.
        """
        return response.is_closed or not response.is_success or self._request.operation != "speech"

    def _finish(self, response: Any, body: bytes) -> Any:
        """End a call whose whole body has arrived, and return the response for the caller."""
        receiver = self._receiver
        if not response.is_success:
            receiver.reading.is_billable = False
            error = status_error(
                receiver.host,
                response.status_code,
                headers=response.headers,
                body=body.decode(errors="replace"),
                keys=self._account.keys,
            )
            self._charge.end(error)
            return response
        receiver.take_whole(body)
        failure = receiver.failure()
        self._charge.end(failure)
        shows_error = bool(receiver.reading.error) and not receiver.hides_error()
        if failure is None or shows_error:
            return self._hide_usage(response, body)
        if isinstance(failure, ModelRefusal):
            return make_response(self._http, status=400, content_type="application/json", body=refusal_json(failure))
        raise connection_error(self._http, failure)

    def _hide_usage(self, response: Any, body: bytes) -> Any:
        """Return a whole response without the usage that only the meter has asked for."""
        shown = UsageFilter().feed(body, is_last=True) if self._usage_option else body
        if shown == body:
            return response
        copy = make_response(self._http, status=response.status_code, content_type="text/event-stream", body=shown)
        copy.headers.update(without_body_headers(response.headers))
        return copy

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Exception):
            self._receiver.reading.is_billable &= is_sent(error)
            failure = transport_error(self._receiver.host, error)
            if isinstance(failure, ModelOutage) and not self._is_streamed:
                failure.is_unanswered = True  # The client's error alone may not tell.
            self._charge.end(failure)
        else:
            self._charge.abandon(is_cancelled=True)


class _Outcome:
    """What the caller of a transfer gets: its result, or TaskCancelled if the attempt ends first."""

    def __init__(self, charge: Charge) -> None:
        self.future: Future[Any] = Future()
        charge.on_attempt_end = lambda: self.fail(TaskCancelled("the attempt has ended"))

    def succeed(self, response: Any) -> None:
        with suppress(InvalidStateError):  # The caller has gone.
            self.future.set_result(response)

    def fail(self, error: BaseException) -> None:
        with suppress(InvalidStateError):
            self.future.set_exception(error)


def _raise_unless_providers(failure: Failure) -> None:
    """Raise only Throttled or TaskCancelled. The client handles provider errors with its own exceptions and retries."""
    if isinstance(failure, Throttled | TaskCancelled):
        raise failure
