"""The meter of one attempt. Each model call is charged once for what it used, however it ends.

A call first reserves its prompt and room for a reply. While it runs, its usage so far is reported to the executor and
from there to the ledger. This process normally settles the reservation, with any excess. If it dies, the executor does,
and if that dies too, the reservation expires in the ledger. Some calls are still read after a stop (stopped.py).

A reservation needs the attempt's event loop. An async handler blocks that loop if it calls a blocking client, or joins
a thread that does. Such a call is sent first, and reserved regardless of limits when the loop runs again.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from coordinator.common.model.errors import TaskCancelled
from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.usage import check_model
from coordinator.fleet.tasks.model import ERROR_CHARS_MAX
from coordinator.fleet.tasks.model_calls import ModelCall
from worker_agent.common.protocol.requests import (
    Append,
    JournalEntry,
    ReportUsage,
    ReserveTokens,
    Runtime,
    SettleTokens,
)
from worker_agent.errors import Outage
from worker_agent.runtime.metering.call import CallRefused, ModelRequest, ModelResponse
from worker_agent.runtime.metering.cutoffs import note_response
from worker_agent.runtime.metering.message_text import message_text
from worker_agent.runtime.metering.prices import Prices
from worker_agent.runtime.metering.prompts import LABEL_CHARS_MAX, WORD_CHARS_MAX, PromptRecorder, cut
from worker_agent.runtime.metering.reservations import holds_reservation, open_reservation
from worker_agent.runtime.metering.spans import model_span
from worker_agent.runtime.metering.stopped import StoppedCalls, TransferEnd
from worker_agent.runtime.metering.thread_ranges import ThreadParts
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.resources import Resources

REPORT_INTERVAL_S = 2.0
"""The interval at which a running call's usage so far is reported to the executor.

A report matters only if this process dies. Until the call is settled, its reservation protects the budget.
"""
BLOCKED_S = 1.0
"""How long the attempt's event loop may run no callback before a waiting thread considers it blocked.

The thread then stops waiting, because the event loop may be waiting for that thread.
"""
REPLY_CHARS_MAX = 40_000
"""The maximum number of characters of a reply that are kept in a call's journal record.

With the longest prompt, and six bytes of JSON for each character, a record still fits one row of 1 MiB.
"""


@dataclass(eq=False)
class OpenCall:
    """A model call in progress, which `Meter.call` yields to its `async with` block."""

    task: asyncio.Task[Any] | None
    interrupter: asyncio.Timeout
    """A timeout without a deadline. Expiring it cancels the call's block, and not the rest of its asyncio task."""
    is_read_to_end: bool
    """Whether the reply must be read to its end even after a stop, to get the provider's token count.

    If so, a stopped `Meter.call` block should leave its HTTP transfer running, and set `rest`.
    """
    rest: asyncio.Future[TransferEnd] | None = None
    """Resolves when an HTTP transfer that outlives the `Meter.call` block ends. Cancelling it aborts the transfer."""
    settled: asyncio.Event = field(default_factory=asyncio.Event)


class Meter:
    """Charges, prices, records and traces model calls. Create it in the asyncio task of the attempt."""

    def __init__(self, runtime: Runtime, replay: Replay, resources: Resources, user: str) -> None:
        self.user = user
        self._runtime = runtime
        self.replay = replay
        self.resources = resources
        self.loop = asyncio.get_running_loop()
        self._attempt = asyncio.current_task()
        self._is_closed = False
        self._open: set[OpenCall] = set()
        self.event_before_call: Callable[[ModelRequest], JournalEntry | None] | None = None
        """Returns a thread event, such as a request for a summary, to append to the journal before a model call.

        The event must be idempotent.
        """
        self.sent_first: list[Future[Any]] = []
        """A future for each call that was sent without a reservation. It resolves once the call is charged."""
        self._pinged_at_s = 0.0
        """The monotonic time at which a thread scheduled a callback to test whether the event loop is blocked.

        It is 0 if no such callback is pending.
        """

    @property
    def is_cancelled(self) -> bool:
        """Whether the attempt is being cancelled."""
        return bool(self._attempt and self._attempt.cancelling())

    @cached_property
    def _prices(self) -> Prices:
        return self.resources.get(Prices)

    @cached_property
    def _prompts(self) -> PromptRecorder:
        return PromptRecorder(self.resources.settings.llm.recorded_prompt_chars_max)

    def note_history(self, parts: ThreadParts) -> None:
        """Let the records of later calls refer to a thread, instead of copying the messages that they have from it."""
        self._prompts.thread_parts = parts

    def check(self, request: ModelRequest) -> None:
        """Raise InvalidRequest if the model's name is invalid, or the caller has reserved for the call by hand."""
        check_model(request.model)
        if holds_reservation(self.replay):
            raise CallRefused(
                f"the call to {request.model!r} is metered, so the open ctx.quota.reserve would charge it twice; "
                "remove that reservation, or settle it first if it is for something else"
            )

    def wait_in_thread(self, future: Future[Any]) -> bool:
        """Wait for a future that the attempt's loop resolves, unless that loop is blocked. Return whether it is done.

        Raises:
            CallRefused: This is the loop's own thread, and the operator requires a reservation for every call.
        """
        is_strict = self.resources.settings.llm.refuse_unattributed
        if asyncio._get_running_loop() is self.loop:
            if is_strict:
                raise CallRefused(
                    "a blocking model client in an async handler cannot wait for its quota, and "
                    "llm.refuse_unattributed is set; use the async client, asyncio.to_thread, or a plain def handler"
                )
            return future.done()
        while not future.done():
            pinged_at_s = self._pinged_at_s  # The loop may clear it at any moment.
            if not pinged_at_s:
                self._ping_loop()
            elif time.monotonic() - pinged_at_s > BLOCKED_S and not is_strict:
                return False
            wait([future], BLOCKED_S / 4)
        return True

    def _ping_loop(self) -> None:
        def on_ping() -> None:
            self._pinged_at_s = 0.0

        self._pinged_at_s = time.monotonic()
        with suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(on_ping)

    @asynccontextmanager
    async def call(
        self, request: ModelRequest, observe: Callable[[], ModelResponse], is_sent: bool = False
    ) -> AsyncIterator[OpenCall]:
        """Meter the request that the block sends. `observe` returns what has arrived, at any time and without raising.

        If the request `is_sent` already, no limit refuses it.

        Raises:
            InvalidRequest: See `check`.
            Throttled: A limit is reached.
            QuotaTooSmall: A limit can never allow the call, or a budget in money applies and the price is unknown.
                Or the user's other calls hold the budget, and are never settled.
            TaskCancelled: The attempt has ended.
        """
        if not is_sent:
            self.check(request)
        await self._prices.load()
        if self.event_before_call and not self._is_closed:
            event = self.event_before_call(request)
            if event:
                await self._runtime.call(Append([event], is_lazy=True))
        record, prefixes = self._prompts.describe(request)
        most = self._prices.price_most(request)
        reservation_id = await self._reserve(request, record, most=most, is_sent=is_sent)

        reporting = asyncio.create_task(self._report(reservation_id, request, observe))
        # A model without a price is often the app's own, which a stop should free, unless the estimate is far too low.
        is_read_to_end = request.needs_final_count and (bool(most.cost_usd) or request.has_document)
        call = OpenCall(asyncio.current_task(), asyncio.timeout(None), is_read_to_end=is_read_to_end)
        self._open.add(call)
        failure: BaseException | None = None
        try:
            with self._span(request, observe):
                async with call.interrupter:
                    if self._is_closed and is_sent:
                        call.interrupter.reschedule(0)  # The block still gets a reply that is complete.
                    elif self._is_closed:
                        raise TaskCancelled("the attempt has ended")
                    yield call
        except BaseException as error:
            if isinstance(error, TimeoutError) and call.interrupter.expired():
                failure = TaskCancelled("the attempt has ended")
                raise failure from None
            failure = error
            raise
        finally:
            reporting.cancel()
            self._open.remove(call)
            response = observe()
            note_response(self.replay, response)
            if isinstance(failure, Outage) and not response.usage.tokens:
                record = _abridged(record)  # The call may be repeated for an hour.
            else:
                self._prompts.remember(record.number, prefixes)
            ended = _ended(record, response, failure)
            if _is_stop(failure) and not call.rest:
                response = _with_whole_document(request, response, most)
            usage = self._prices.price(request, response)
            stopped = self.resources.get(StoppedCalls)
            if call.rest:
                stopped.add(reservation_id, call.rest, usage=lambda: self._prices.price(request, observe()), most=most)
            try:
                await self._settle(SettleTokens(reservation_id, usage, ended, is_still_read=call.rest is not None))
                stopped.drop_if_unclaimed(reservation_id)
            finally:
                call.settled.set()

    async def record_cached(self, request: ModelRequest, response: ModelResponse) -> None:
        """Record a call that a cache has answered. It is free."""
        note_response(self.replay, response)
        record, prefixes = self._prompts.describe(request)
        self._prompts.remember(record.number, prefixes)
        ended = replace(_ended(record, response, failure=None), is_cached=True)
        await self._settle(SettleTokens(reservation_id="", usage=Usage(), record=ended))

    def stop(self) -> None:
        """Make the calls in progress raise TaskCancelled, so that the provider does no work that nobody is charged."""
        for call in self._open:
            # A second cancellation would interrupt the closing of its connection.
            if call.task and not call.task.cancelling() and not call.interrupter.expired():
                call.interrupter.reschedule(0)

    async def close(self) -> None:
        """Stop the calls that the handler has left behind, and wait until they are settled."""
        self._is_closed = True
        self.stop()
        for call in list(self._open):
            await call.settled.wait()
        for settlement in list(self.sent_first):
            await asyncio.wrap_future(settlement)

    async def _reserve(self, request: ModelRequest, record: ModelCall, *, most: Usage, is_sent: bool) -> str:
        """Return the id of the call's reservation."""
        prompt = Usage(request.input_tokens, is_estimate=True)
        with_reply = Usage(request.input_tokens, output_tokens=request.output_tokens_reserved)
        held = self._prices.price(request, ModelResponse(with_reply))
        reserve = ReserveTokens(
            tokens=held.tokens,
            cost_usd=held.cost_usd,
            usage=self._prices.price(request, ModelResponse(prompt)),
            model=request.model,
            record=record,
            is_sent=is_sent,
            usage_max=most,
        )
        return await open_reservation(self._runtime, self.replay, reserve, wait_s=request.quota_wait_s)

    def _span(self, request: ModelRequest, observe: Callable[[], ModelResponse]) -> AbstractContextManager[None]:
        if "opentelemetry.trace" not in sys.modules:  # An app that has not imported it has no exporter.
            return nullcontext()
        return model_span(request, self._prices.provider(request.url), observe)

    async def _report(self, reservation_id: str, request: ModelRequest, observe: Callable[[], ModelResponse]) -> None:
        reported = Usage()
        with suppress(Exception):  # The attempt or the executor has ended.
            while True:
                await asyncio.sleep(REPORT_INTERVAL_S)
                response = observe()
                if response.usage != reported:
                    reported = response.usage
                    await self._runtime.call(ReportUsage(reservation_id, self._prices.price(request, response)))

    async def _settle(self, request: SettleTokens) -> None:
        with suppress(TaskCancelled):  # The executor has charged the last report.
            await self._runtime.call(request)


def _is_stop(failure: BaseException | None) -> bool:
    return isinstance(failure, asyncio.CancelledError | TaskCancelled)


def _with_whole_document(request: ModelRequest, response: ModelResponse, most: Usage) -> ModelResponse:
    """Return the response of a call that was cut off. A document that nobody has counted has its greatest length."""
    usage = response.usage
    is_uncounted = usage.is_estimate and usage.input_tokens == request.input_tokens
    if not request.has_document or not is_uncounted:
        return response
    return replace(response, usage=replace(usage, input_tokens=most.input_tokens))


def _abridged(record: ModelCall) -> ModelCall:
    """Return a record with only the start and the end of its last message."""
    last = [replace(message, text=cut(message.text, LABEL_CHARS_MAX)) for message in record.prompt[-1:]]
    return replace(record, prompt=last, repeated_messages=0, repeated_from=0)


def _ended(record: ModelCall, response: ModelResponse, failure: BaseException | None) -> ModelCall:
    """Return a record with the call's outcome."""
    return replace(
        record,
        reply=cut(message_text(response.message or {}), REPLY_CHARS_MAX),
        finish_reason=cut(response.finish_reason, WORD_CHARS_MAX),
        error=_error_text(failure),
    )


def _error_text(failure: BaseException | None) -> str:
    if failure is None:
        return ""
    if _is_stop(failure):
        return "cancelled"
    return cut(f"{type(failure).__name__}: {failure}".removesuffix(": "), ERROR_CHARS_MAX)
