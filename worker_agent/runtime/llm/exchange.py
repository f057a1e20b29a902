"""Meter one request of an httpx, httpx2 or requests client.

The caller gets the provider's response unchanged, with two exceptions:

- Inside a step that an earlier attempt left unfinished, the reply may be recorded. Nothing is sent then.
- Half an answer is an error (ending.py). A stream without its final event raises the library's connection error. A tool
  call that is cut off becomes the status 400, which no client retries, or in a stream raises ModelRefusal.

charge.py holds the reservation, receiver.py reads the reply, and relay.py passes a stream on.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from worker_agent.errors import Throttled
from worker_agent.runtime.llm.charge import Charge, Failure
from worker_agent.runtime.llm.errors import ModelRefusal, is_sent, status_error, transport_error
from worker_agent.runtime.llm.libraries import connection_error, make_response
from worker_agent.runtime.llm.providers import KeyOwner, record_rate_limit
from worker_agent.runtime.llm.receiver import Receiver
from worker_agent.runtime.llm.recording import Recording
from worker_agent.runtime.llm.relay import Relay
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.meter import Meter


class Exchange:
    """One request and its response. Call `send` or `send_blocking` once."""

    def __init__(
        self, meter: Meter, http: Any, request: ModelRequest, account: KeyOwner, is_trusted: bool = True
    ) -> None:
        """`http` is the library's request. `is_trusted` is false if the caller might cancel it to pay less."""
        self._meter = meter
        self._http = http
        self._request = request
        self._account = account
        self._is_trusted = is_trusted
        self._recording = Recording(meter.replay, http)
        self._receiver = Receiver(request, account)
        self._charge = Charge(meter, self._receiver, self._recording, is_trusted=is_trusted)

    async def send(self, send: Callable[[], Awaitable[Any]]) -> Any:
        """Return the response of `send`, which makes the HTTP request.

        Raises:
            Throttled: The quota requires a wait. See also `Meter.call`.
        """
        try:
            recorded = await self._charge.admit()
            if recorded is not None:
                return recorded
            self._receiver.reading.is_billable = True
            response = await send()
            self._read_headers(response)
            if self._is_open_stream(response):
                Relay(self._http, response, self._receiver, self._charge).start()
                return response
            try:
                body = await response.aread() if self._needs_body(response) else b""
            except BaseException:
                await response.aclose()
                raise
            response = self._finish(response, body)
        except BaseException as error:
            self._fail(error)
            await self._charge.settlement()
            raise
        _raise_unless_providers(await self._charge.settlement())
        return response

    def send_blocking(self, send: Callable[[], Any]) -> Any:
        """Do what `send` does, for a blocking client."""
        try:
            recorded = self._charge.admit_blocking()
            if recorded is not None:
                return recorded
            self._receiver.reading.is_billable = True
            response = send()
            self._read_headers(response)
            if self._is_open_stream(response):
                Relay(self._http, response, self._receiver, self._charge).start_blocking()
                return response
            try:
                body = response.read() if self._needs_body(response) else b""
            except BaseException:
                response.close()
                raise
            response = self._finish(response, body)
        except BaseException as error:
            self._fail(error)
            self._charge.settlement_blocking()
            raise
        _raise_unless_providers(self._charge.settlement_blocking())
        return response

    async def settlement(self) -> Failure:
        """Wait until the call is charged, and return its failure, if any."""
        return await self._charge.settlement()

    def _read_headers(self, response: Any) -> None:
        if self._account.is_shared:  # The autoscaler acts on it.
            record_rate_limit(response.headers)
        self._receiver.begin(response.headers.get("content-type", ""))

    def _is_open_stream(self, response: Any) -> bool:
        return bool(response.is_success and not response.is_closed and self._receiver.has_events)

    def _needs_body(self, response: Any) -> bool:
        """Return False for audio, which has no usage and which the caller may want to play as it arrives."""
        return response.is_closed or not response.is_success or self._request.operation != "speech"

    def _finish(self, response: Any, body: bytes) -> Any:
        """End a call whose whole body has arrived, and return the response for the caller."""
        receiver = self._receiver
        if not response.is_success:
            receiver.reading.is_billable = False
            text = body.decode(errors="replace")
            keys = self._account.keys
            self._charge.end(status_error(receiver.host, response.status_code, response.headers, text, keys))
            return response
        receiver.take_whole(body)
        failure = receiver.failure()
        self._charge.end(failure)
        if failure is None or receiver.reading.error:  # The caller can read the provider's own error.
            return response
        if isinstance(failure, ModelRefusal):
            return _refusal_response(self._http, failure)
        raise connection_error(self._http, failure)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Exception):
            self._receiver.reading.is_billable &= is_sent(error)
            self._charge.end(transport_error(self._receiver.host, error))
        else:
            self._charge.leave(is_cancelled=True)


def _refusal_response(request: Any, refusal: ModelRefusal) -> Any:
    """Return an error that the clients of all providers can read."""
    error = {"type": "invalid_request_error", "code": "tool_call_cut_off", "message": str(refusal)}
    body = json.dumps({"type": "error", "error": error}).encode()
    return make_response(request, status=400, content_type="application/json", body=body)


def _raise_unless_providers(failure: Failure) -> None:
    """Raise only Throttled or TaskCancelled. The client handles provider errors with its own exceptions and retries."""
    if isinstance(failure, Throttled | TaskCancelled):
        raise failure
