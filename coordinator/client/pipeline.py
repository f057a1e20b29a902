"""Operations on users' state over one stream to each worker, which costs less than a call for each.

What is asked while a message is being written, or while the worker has several yet to read (outbox.py), goes with the
next one: the busier either is, the less each operation costs them. Answers come in any order: none that was sent waits
for another one.

What is known when a stream ends: an operation that was never written was definitely not begun; of one that was nobody
knows, unless it was answered. A worker that stops in peace answers everything first. The next operation opens a new
stream.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from contextlib import suppress

from grpc import aio

from coordinator.api.v1 import state_pb2
from coordinator.client.channels import MESSAGE_BYTES_MAX
from coordinator.client.errors import CLOSED, error_of
from coordinator.client.outbox import Outbox
from coordinator.client.state_types import Response, response_of
from coordinator.model.errors import (
    CoordinatorError,
    IndefiniteError,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    Unreachable,
)

_log = logging.getLogger(__name__)

Call = aio.StreamStreamCall[state_pb2.PipelineRequest, state_pb2.PipelineResponse]

OPERATION_BYTES_MAX = MESSAGE_BYTES_MAX - 1_024
"""A larger message would end the stream, for everybody who waits."""
TIMEOUT_S_MAX = 3_600.0
"""Said to the worker at most; there it ends sooner anyway, and whoever waits for longer asks again."""
CLOSE_TIMEOUT_S = 0.5
"""For a worker to end a stream whose client asks no more; then it is cut."""
UNSENT_BYTES_MAX = 64 << 20
"""Of operations that a worker does not read; more are refused."""


class Pipeline:
    """The stream to one worker; `open_call` begins a new one. Belongs to one event loop."""

    def __init__(self, address: str, open_call: Callable[[], Call]) -> None:
        self._address = address
        self._open_call = open_call
        self._stream: _Stream | None = None
        """The one that takes operations."""
        self._streams: set[_Stream] = set()
        """Also those that only wait for answers."""

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, shard_id: int, epoch: int
    ) -> asyncio.Future[Response]:
        """The answer to come, or the error that the worker tells; TimedOut after `timeout_s`.

        `epoch` is the latest of the shard that the caller knows. Cancelling the future gives up waiting. Raises
        InvalidRequest for what is too large, Overloaded when the worker has let too much wait.
        """
        if (size := operation.ByteSize()) > OPERATION_BYTES_MAX:
            raise InvalidRequest(f"one operation has at most {OPERATION_BYTES_MAX} bytes, this one has {size}")
        return self._open_stream().ask(operation, timeout_s, shard_id, epoch)

    def open(self) -> None:
        """Begins the stream unless there is one, so that the first operation need not wait for that."""
        self._open_stream()

    def _open_stream(self) -> _Stream:
        if self._stream is None or self._stream.is_over:
            stream = self._stream = _Stream(self._address, self._open_call())
            self._streams.add(stream)
            stream.task.add_done_callback(lambda _: self._streams.discard(stream))
        return self._stream

    async def close(self) -> None:
        """Ends the stream; who still waits hears that the client was closed."""
        await asyncio.gather(*(stream.close() for stream in list(self._streams)))


class _Stream:
    """One call, and who waits for an answer over it."""

    def __init__(self, address: str, call: Call) -> None:
        self._address = address
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, tuple[asyncio.Future[Response], float]] = {}
        """By number, with the time at which it is given up."""
        self._outbox: Outbox[state_pb2.NumberedOperation] = Outbox()
        self._is_taken = asyncio.Event()
        """Set once the worker takes operations. None is sent before, so that a refusal is a definite one."""
        self.task = asyncio.create_task(self._run(), name=f"state pipeline to {address}")

    @property
    def is_over(self) -> bool:
        """True when nothing can be asked over it any more."""
        return self._outbox.is_over

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, shard_id: int, epoch: int
    ) -> asyncio.Future[Response]:
        if self._outbox.bytes > UNSENT_BYTES_MAX:
            raise Overloaded(f"{self._address} does not read what it is asked; try again later")
        number, future = next(self._numbers), self._loop.create_future()
        self._waiting[number] = (future, self._loop.time() + timeout_s)
        timer = self._loop.call_later(timeout_s, self._time_out, number)

        def ended(_: asyncio.Future[Response]) -> None:
            timer.cancel()
            self._waiting.pop(number, None)

        future.add_done_callback(ended)
        numbered = state_pb2.NumberedOperation(number=number, operation=operation, shard_id=shard_id, epoch=epoch)
        self._outbox.put(numbered)
        return future

    def _time_out(self, number: int) -> None:
        self._fail(number, TimedOut(f"{self._address} did not answer within the deadline"))

    def _fail(self, number: int, error: CoordinatorError) -> None:
        future, _ = self._waiting.pop(number, (None, 0.0))
        if future is not None and not future.done():
            future.set_exception(error)

    async def close(self) -> None:
        self._end(IndefiniteError(CLOSED))
        try:
            # In peace: gRPC tells of a cancelled call's end only later, to a loop that may be closed by then, and that
            # prints a traceback in whichever other loop the process has.
            await asyncio.wait([self.task], timeout=CLOSE_TIMEOUT_S)
        finally:
            self._call.cancel()
            await asyncio.gather(self.task, return_exceptions=True)

    async def _run(self) -> None:
        writer = asyncio.create_task(self._write())
        writer.add_done_callback(self._on_written)
        problem: CoordinatorError = OutcomeUnknown(f"the connection to {self._address} ended before the answer")
        try:
            # Not by `read`, which at the end of a call passes over what has come and was not read yet.
            async for response in self._call:
                self._is_taken.set()
                self._outbox.note_receipt(response.read_part)
                for numbered in response.outcomes:
                    self._take(numbered)
        except aio.AioRpcError as failure:
            # A write that fails has grpc replace the status that tells why, so only a refusal is worth believing.
            told = error_of(failure, self._address)
            problem = told if told.DEFINITE and not self._is_taken.is_set() else problem
        except asyncio.CancelledError:
            # Also what the call raises when it was cancelled, here or there.
            if self.task.cancelling():
                problem = IndefiniteError(CLOSED)
                raise
        finally:
            self._end(problem)
            self._call.cancel()
            # The writer ends by itself. Word of its last write may be overtaken by that of the call's end, where
            # another loop's thread hands it on, and must find this loop still open.
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(writer, return_exceptions=True), CLOSE_TIMEOUT_S)

    def _on_written(self, writer: asyncio.Task[None]) -> None:
        """Without a writer nobody would ever be answered: the call ends, and the next operation opens another one."""
        if not writer.cancelled() and (error := writer.exception()) is not None:
            _log.error("bug in the stream to %s", self._address, exc_info=error)
            self._call.cancel()

    async def _write(self) -> None:
        # An error of a write is the end of the call, which the reading side sees.
        with suppress(aio.AioRpcError, aio.InternalError, asyncio.InvalidStateError):
            await self._is_taken.wait()
            while (part := await self._outbox.take()) is not None:
                # What waited here for long may have been given up, and must not be done behind its caller's back.
                now_s, operations = self._loop.time(), []
                for numbered in part:
                    _, end_s = self._waiting.get(numbered.number, (None, now_s))
                    if end_s > now_s:
                        numbered.timeout_ms = max(1, round(min(end_s - now_s, TIMEOUT_S_MAX) * 1_000))
                        operations.append(numbered)
                if operations:
                    request = state_pb2.PipelineRequest(operations=operations, part=self._outbox.number_part())
                    await self._call.write(request)
            await self._call.done_writing()

    def _take(self, numbered: state_pb2.NumberedOutcome) -> None:
        if not numbered.number:
            self._ask_no_more()
            return
        future, _ = self._waiting.pop(numbered.number, (None, 0.0))
        if future is None or future.done():
            return
        answer = response_of(numbered.outcome)
        if isinstance(answer, CoordinatorError):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    def _ask_no_more(self, refusal: CoordinatorError | None = None) -> None:
        """What was not written will not be."""
        self._outbox.end()
        unsent = refusal or Unreachable(f"the connection to {self._address} ended before this was sent")
        for numbered in self._outbox.rest():
            self._fail(numbered.number, unsent)

    def _end(self, problem: CoordinatorError) -> None:
        self._ask_no_more(problem if problem.DEFINITE else None)
        self._is_taken.set()  # Nothing is left to send but the end.
        for number in list(self._waiting):
            self._fail(number, problem)
