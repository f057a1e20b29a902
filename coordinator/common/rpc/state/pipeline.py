"""Multiplex state operations over one stream per worker, which is cheaper than one RPC each.

Operations submitted during a write, or while the window is full (send_window.py), join the next message. The
cost per operation therefore falls as load rises. Responses arrive in any order, without head-of-line blocking.

When a stream ends, unsent operations fail definitely. Sent but unanswered operations have an unknown outcome. A worker
that shuts down gracefully responds to all of them first. The next operation opens a new stream.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from contextlib import suppress

from grpc import aio

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    Unreachable,
)
from coordinator.common.rpc.channels import MESSAGE_BYTES_MAX
from coordinator.common.rpc.errors import client_closed, error_of
from coordinator.common.rpc.send_window import SendWindow
from coordinator.common.rpc.state.types import Response, response_of

_log = logging.getLogger(__name__)

Call = aio.StreamStreamCall[state_pb2.PipelineRequest, state_pb2.PipelineResponse]

OPERATION_BYTES_MAX = MESSAGE_BYTES_MAX - 1_024
"""Maximum encoded size of one operation. A larger message would break the stream for all pending operations."""
TIMEOUT_S_MAX = 3_600.0
"""The longest timeout sent to a worker. Workers apply a shorter limit, after which the client retries."""
CLOSE_TIMEOUT_S = 0.5
"""How long a worker has to finish a half-closed stream before it is cancelled."""
UNSENT_BYTES_MAX = 64 << 20
"""The limit on operations queued for a slow worker. Further ones are rejected."""


class Pipeline:
    """The stream to one worker, reopened on demand with `open_call`. Bound to one event loop."""

    def __init__(self, address: str, open_call: Callable[[], Call]) -> None:
        self._address = address
        self._open_call = open_call
        self._stream: _Stream | None = None
        """The stream that accepts new operations."""
        self._streams: set[_Stream] = set()
        """All streams, including those that only await responses."""

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, shard_id: int, epoch: int
    ) -> asyncio.Future[Response]:
        """Submit an operation and return a future for its response. `epoch` is the shard's latest known epoch.

        The future fails with the worker's error, or with TimedOut after `timeout_s`. Cancel it to stop waiting.

        Raises:
            InvalidRequest: The operation is too large.
            Overloaded: The send queue is full.
        """
        if (size := operation.ByteSize()) > OPERATION_BYTES_MAX:
            raise InvalidRequest(f"operation of {size} bytes exceeds the limit of {OPERATION_BYTES_MAX} bytes")
        return self._open_stream().ask(operation, timeout_s, shard_id, epoch)

    def open(self) -> None:
        """Open the stream in advance, if it is not already open."""
        self._open_stream()

    def _open_stream(self) -> _Stream:
        if self._stream is None or self._stream.is_over:
            stream = self._stream = _Stream(self._address, self._open_call())
            self._streams.add(stream)
            stream.task.add_done_callback(lambda _: self._forget(stream))
        return self._stream

    def _forget(self, stream: _Stream) -> None:
        self._streams.discard(stream)
        if self._stream is stream:
            self._stream = None  # Its call would keep the channel alive; see `release_closed_channels`.

    async def close(self) -> None:
        """Close all streams and fail their pending operations."""
        await asyncio.gather(*(stream.close() for stream in list(self._streams)))


class _Stream:
    """One streaming RPC and its pending operations."""

    def __init__(self, address: str, call: Call) -> None:
        self._address = address
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, tuple[asyncio.Future[Response], float]] = {}
        """Operation number to its future and deadline."""
        self._outgoing: SendWindow[state_pb2.NumberedOperation] = SendWindow()
        self._is_accepted = asyncio.Event()
        """Set once the worker accepts the stream. Nothing is sent earlier, so a rejection is definite."""
        self.task = asyncio.create_task(self._run(), name=f"state pipeline to {address}")

    @property
    def is_over(self) -> bool:
        """Whether the stream has stopped accepting operations."""
        return self._outgoing.is_over

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, shard_id: int, epoch: int
    ) -> asyncio.Future[Response]:
        if self._outgoing.bytes > UNSENT_BYTES_MAX:
            raise Overloaded(f"the send queue for {self._address} is full; try again later")
        number, future = next(self._numbers), self._loop.create_future()
        self._waiting[number] = (future, self._loop.time() + timeout_s)
        timer = self._loop.call_later(timeout_s, self._time_out, number)

        def ended(_: asyncio.Future[Response]) -> None:
            timer.cancel()
            self._waiting.pop(number, None)

        future.add_done_callback(ended)
        numbered = state_pb2.NumberedOperation(number=number, operation=operation, shard_id=shard_id, epoch=epoch)
        self._outgoing.put(numbered)
        return future

    def _time_out(self, number: int) -> None:
        self._fail(number, TimedOut(f"{self._address} did not answer within the deadline"))

    def _fail(self, number: int, error: CoordinatorError) -> None:
        future, _ = self._waiting.pop(number, (None, 0.0))
        if future is not None and not future.done():
            future.set_exception(error)

    async def close(self) -> None:
        self._end(client_closed())
        try:
            # Prefer a graceful close. gRPC reports a cancellation later, possibly after this loop has closed, which
            # prints a traceback on another loop in the process.
            await asyncio.wait([self.task], timeout=CLOSE_TIMEOUT_S)
        finally:
            self._call.cancel()
            await asyncio.gather(self.task, return_exceptions=True)

    async def _run(self) -> None:
        writer = asyncio.create_task(self._write())
        writer.add_done_callback(self._on_written)
        problem: CoordinatorError = OutcomeUnknown(f"the connection to {self._address} ended before the answer")
        try:
            # Avoid `read()`, which drops buffered responses when the call ends.
            async for response in self._call:
                self._is_accepted.set()
                self._outgoing.record_ack(response.read_part)
                for numbered in response.outcomes:
                    self._take(numbered)
        except aio.AioRpcError as failure:
            # gRPC overwrites the status after a failed write, so trust only a rejection of the stream itself.
            reported = error_of(failure, self._address)
            problem = reported if reported.DEFINITE and not self._is_accepted.is_set() else problem
        except asyncio.CancelledError:
            # gRPC also raises this when either side cancels the RPC.
            if self.task.cancelling():
                problem = client_closed()
                raise
        finally:
            self._end(problem)
            self._call.cancel()
            # Let the writer finish. If another loop's thread delivers its last completion, that can arrive after the
            # call has ended, and this loop must still be open.
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(writer, return_exceptions=True), CLOSE_TIMEOUT_S)

    def _on_written(self, writer: asyncio.Task[None]) -> None:
        """Cancel the call if the writer crashed, so that pending operations fail and a new stream is opened."""
        if not writer.cancelled() and (error := writer.exception()) is not None:
            _log.error("bug in the stream to %s", self._address, exc_info=error)
            self._call.cancel()

    async def _write(self) -> None:
        # A write error ends the call, and the reader reports it.
        with suppress(aio.AioRpcError, aio.InternalError, asyncio.InvalidStateError):
            await self._is_accepted.wait()
            while (part := await self._outgoing.take()) is not None:
                # Skip operations that expired or were cancelled in the queue. They must not be applied.
                now_s, operations = self._loop.time(), []
                for numbered in part:
                    _, end_s = self._waiting.get(numbered.number, (None, now_s))
                    if end_s > now_s:
                        numbered.timeout_ms = max(1, round(min(end_s - now_s, TIMEOUT_S_MAX) * 1_000))
                        operations.append(numbered)
                if operations:
                    request = state_pb2.PipelineRequest(operations=operations, part=self._outgoing.number_part())
                    await self._call.write(request)
            await self._call.done_writing()

    def _take(self, numbered: state_pb2.NumberedOutcome) -> None:
        if not numbered.number:
            self._stop_sending()
            return
        future, _ = self._waiting.pop(numbered.number, (None, 0.0))
        if future is None or future.done():
            return
        answer = response_of(numbered.outcome)
        if isinstance(answer, CoordinatorError):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    def _stop_sending(self, refusal: CoordinatorError | None = None) -> None:
        """Stop accepting operations and fail the unsent ones."""
        self._outgoing.end()
        unsent = refusal or Unreachable(f"the connection to {self._address} ended before this was sent")
        for numbered in self._outgoing.rest():
            self._fail(numbered.number, unsent)

    def _end(self, problem: CoordinatorError) -> None:
        self._stop_sending(problem if problem.DEFINITE else None)
        self._is_accepted.set()  # Let the writer half-close the stream.
        for number in list(self._waiting):
            self._fail(number, problem)
