"""Hold the quota reservation of one HTTP request, and settle it.

The caller may be in any thread or event loop, so an asyncio task on the attempt's loop, the *holder*, holds the
reservation. The two talk through three futures, in this order:

1. `_admitted`: the holder lets the request go, refuses it, or answers it from the recording.
2. `_outcome`: the caller says how the call has ended.
3. `settled`: the holder has charged it.

If the caller blocks the attempt's loop, it admits itself. The request is then *sent first*, and reserved afterwards.

A call that `is_read_to_end` is *detached* if its caller stops reading, or its attempt ends, before the provider has
reported the usage. `settled` then resolves as usual, while the HTTP transfer goes on until `end` or `abandon`
(../../metering/stopped.py). That takes two more futures:

4. `_transfer`: the reply has ended, or the meter has given it up.
5. `released`: the same for other threads, which may now close the connection (closing.py).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import nullcontext, suppress
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from worker_agent.base.metrics import record
from worker_agent.errors import Suspended, Throttled
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.health import watch_request
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.metered_http.recording import Recording
from worker_agent.runtime.metering.meter import Meter, OpenCall
from worker_agent.runtime.metering.stopped import TransferEnd

Failure = BaseException | None

_log = logging.getLogger("task")
_holders: set[asyncio.Task[Failure]] = set()
"""Strong references to the asyncio tasks that hold reservations. The event loop keeps only weak ones."""


class Charge:
    """Reserves quota for one HTTP request to a model, and settles the reservation when the request ends.

    Call `admit` or `admit_blocking` before sending the request, and always call `end` or `leave` afterwards.
    """

    def __init__(self, meter: Meter, receiver: Receiver, recording: Recording, *, is_trusted: bool) -> None:
        self._meter = meter
        self._receiver = receiver
        self._reading = receiver.reading
        self._recording = recording
        self._is_trusted = is_trusted
        self._admitted: Future[Any] = _uncancellable()
        """Resolves to None to send the request, to an exception to refuse it, or to the recorded response."""
        self._outcome: asyncio.Future[Callable[[], Failure]] = meter.loop.create_future()
        self.settled: Future[Failure] = _uncancellable()
        self._is_reserved = False
        self._sent_first_at_s = 0.0
        """The `perf_counter` time at which the request was sent without waiting for a reservation, or 0."""
        self.on_attempt_end: Callable[[], object] = lambda: None
        """Called on the attempt's loop if the attempt ends during the call."""
        self.cut_off: Callable[[], object] = lambda: None
        """Stops the asyncio task that transfers the reply, from any thread."""
        self.is_client_closed: Callable[[], bool] = lambda: False
        self.is_read_to_end = False
        """Whether the reply is read to its end even if the caller stops, to get the provider's token count.

        The value is known once the request is admitted. If it is true, the caller must not call `cut_off`; only the
        asyncio task that holds the reservation may.
        """
        self.is_detached = False
        self.released: Future[None] = _uncancellable()
        """Resolves when a call that `is_read_to_end` no longer needs its connection."""
        self._transfer: asyncio.Future[TransferEnd] = meter.loop.create_future()

    # The caller's side

    @property
    def is_sent_first(self) -> bool:
        """Whether the request went without a reservation, because its caller blocks the attempt's loop."""
        return bool(self._sent_first_at_s)

    @property
    def may_block(self) -> bool:
        """Whether the current thread can wait for the attempt's event loop without a deadlock."""
        return not self.is_sent_first and asyncio._get_running_loop() is not self._meter.loop

    @property
    def is_over(self) -> bool:
        """Whether neither the caller nor the meter wants more of the reply."""
        return self._transfer.done() if self.is_detached else self.settled.done()

    async def admit(self) -> Any:
        """Wait until quota is reserved for the request, or an earlier attempt's response to it is found.

        Return the recorded response, or None if the request is to be sent. If the request is refused, raise the reason,
        such as Throttled.
        """
        call_soon(self._meter.loop, self._start_holder)
        if asyncio.get_running_loop() is self._meter.loop:
            await asyncio.wrap_future(self._admitted)
        else:
            await asyncio.to_thread(self._wait_for_admission)
        return self._admission()

    def admit_blocking(self) -> Any:
        """Do what `admit` does, for a blocking client."""
        call_soon(self._meter.loop, self._start_holder)
        self._wait_for_admission()
        return self._admission()

    def _wait_for_admission(self) -> None:
        if self._meter.wait_in_thread(self._admitted):
            return
        self._meter.check(self._reading.request)
        self._sent_first_at_s = time.perf_counter()
        if not self._meter.sent_first:
            _log.warning(
                "this async handler blocks the event loop during a model call, which stalls other tasks and is "
                "charged only afterwards; use the async client, asyncio.to_thread, or a plain def handler"
            )
        self._meter.sent_first.append(self.settled)
        self._decide(None)

    def _admission(self) -> Any:
        decision = self._admitted.result()
        if isinstance(decision, BaseException):
            raise decision
        return decision

    def _decide(self, decision: object) -> bool:
        """Resolve `_admitted`. Return False if the holder or the caller has resolved it already."""
        try:
            self._admitted.set_result(decision)
        except InvalidStateError:
            return False
        return True

    def end(self, failure: Failure) -> None:
        """Note that the transfer is over, and settle the call unless it has ended already."""
        self._end_transfer(TransferEnd.APP if failure and self.is_client_closed() else TransferEnd.PROVIDER)
        self._end_with(lambda: failure)

    def abandon(self, *, is_cancelled: bool = False) -> None:
        """Mark the HTTP transfer as interrupted by the app, and end the call as `leave` does."""
        self._end_transfer(TransferEnd.APP)
        self.leave(is_cancelled=is_cancelled)

    def _end_transfer(self, end: TransferEnd) -> None:
        def resolve() -> None:
            if not self._transfer.done():
                self._transfer.set_result(end)

        call_soon(self._meter.loop, resolve)

    def leave(self, *, is_cancelled: bool = False) -> None:
        """End a call that its caller no longer reads, unless it has ended already."""

        def conclude() -> Failure:
            failure = self._receiver.failure()  # Clients stop reading at an error event.
            if failure or self._receiver.is_done or self._reading.is_counted:
                return failure
            self._charge_unfinished(is_cancelled=is_cancelled or self._meter.is_cancelled)
            return asyncio.CancelledError()

        self._end_with(conclude)

    def _end_with(self, conclude: Callable[[], Failure]) -> None:
        """End the call, unless it has ended already. If it is not admitted yet, cancel the wait for quota.

        `conclude` returns the call's failure or None. It runs on the attempt's event loop, and only if this is the
        first time that the call is ended.
        """

        def resolve() -> None:
            if not self._admitted.done():
                self._holder.cancel()
            elif not self._outcome.done():
                self._outcome.set_result(conclude)

        call_soon(self._meter.loop, resolve)

    async def settlement(self) -> Failure:
        """Wait until the call is charged, and return its failure, if any."""
        if asyncio.get_running_loop() is self._meter.loop:
            return await asyncio.wrap_future(self.settled)
        return await asyncio.to_thread(self.settlement_blocking)

    def settlement_blocking(self) -> Failure:
        """Wait until the call is charged, and return its failure. Return None if the attempt's loop is blocked."""
        if self.may_block and self._meter.wait_in_thread(self.settled):
            return self.settled.result()
        return None

    # The holder's side

    def _start_holder(self) -> None:
        self._holder = asyncio.create_task(self._hold())
        _holders.add(self._holder)
        self._holder.add_done_callback(self._on_settled)

    def _on_settled(self, holder: asyncio.Task[Failure]) -> None:
        _holders.discard(holder)
        failure = TaskCancelled("the attempt has ended") if holder.cancelled() else holder.result()
        self._decide(failure)
        self.settled.set_result(failure)

    async def _hold(self) -> Failure:
        # At each point the caller may have admitted itself, and then its request must be charged after all.
        try:
            is_recorded = await self._recording.find()
            if is_recorded and not self._admitted.done() and self._decide(await self._recall()):
                return None
        except (Exception, Throttled, Suspended) as error:
            if self._decide(error):
                return error
        if not self._admitted.done():
            failure = await self._charge()
            if self._is_reserved or self._decide(failure):
                return failure
        return await self._charge(self._sent_first_at_s)

    async def _recall(self) -> Any:
        """Return the recorded response, and record the call as cached and free."""
        response = self._recording.response()
        recorded = Receiver(self._reading.request, self._receiver.account)
        recorded.begin(response.headers["content-type"])
        recorded.take_whole(response.read())
        await self._meter.record_cached(self._reading.request, recorded.reading.response())
        return response

    async def _charge(self, sent_at_s: float = 0) -> Failure:
        """Reserve, admit the request, and settle when it has ended. Return the refusal or the call's failure."""
        providers = self._meter.resources.get(ModelEndpoint).providers
        receiver = self._receiver
        try:
            async with providers.call(self._meter, self._reading, sent_at_s) as call:
                self._is_reserved = True
                self.is_read_to_end = call.is_read_to_end
                is_watched = providers.note_user(self._reading.request, receiver.account, self._meter.user)
                with watch_request(receiver.host) if is_watched else nullcontext() as watched:
                    if watched:
                        receiver.on_content = watched.on_reply
                    record("gpt_requests_per_min")
                    self._decide(None)
                    try:
                        await self._await_outcome()
                    finally:
                        self._release_transfer(call)
        except (Exception, Throttled) as error:
            return error
        return None

    async def _await_outcome(self) -> None:
        try:
            conclude = await self._outcome
        except asyncio.CancelledError:  # The attempt has ended.
            if not self._receiver.is_done:
                self._charge_unfinished(is_cancelled=self._meter.is_cancelled)
            self.on_attempt_end()
            if not self.is_read_to_end:
                self.cut_off()
            raise
        failure = conclude()
        if failure is not None:
            raise failure
        if self._reading.reply.finish_reason or self._reading.is_counted:
            self._recording.save(self._receiver.content_type, self._receiver.chunks)

    def _release_transfer(self, call: OpenCall) -> None:
        """Hand a detached call's HTTP transfer to the meter, which awaits its usage, or else cancel the transfer.

        This does nothing unless `is_read_to_end` is true.
        """
        if not self.is_read_to_end:
            return
        self._transfer.add_done_callback(self._on_transfer_end)
        if self.is_detached:
            call.rest = self._transfer
        else:
            self._transfer.cancel()

    def _on_transfer_end(self, transfer: asyncio.Future[TransferEnd]) -> None:
        if transfer.cancelled():
            self.cut_off()
        self.released.set_result(None)

    def _charge_unfinished(self, *, is_cancelled: bool) -> None:
        """Decide how to charge a call that is stopped before its reply is complete.

        A call that `is_read_to_end` is detached, to wait for the provider's token count. Otherwise an untrusted caller
        is charged the request's output limit. A trusted caller is charged the reserved output, or only the output
        received so far if it was cancelled.
        """
        if self.is_read_to_end:
            self.is_detached = self._reading.is_billable and not self._reading.is_counted
        elif not self._is_trusted:
            self._reading.assumed_output_tokens = self._reading.request.output_tokens_max
        elif not is_cancelled:
            self._reading.assume_usual_output()


def call_soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function on an event loop, from any thread. On the loop's own thread, call it at once."""
    if asyncio._get_running_loop() is loop:
        function()
        return
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(function)


def _uncancellable() -> Future[Any]:
    """Return a future that its waiters cannot cancel."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()
    return future
