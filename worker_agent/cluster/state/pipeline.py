"""The server side of a pipeline: a stream of operations that start on arrival and complete in any order.

Responses that become ready during a write are batched. If the client sends too fast or does not read its responses, the
worker stops reading, so gRPC flow control applies backpressure and memory stays bounded.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import NotPrimary, OutcomeUnknown
from coordinator.common.rpc.send_window import SendWindow
from coordinator.common.runtime.background import BackgroundTasks, ignore_error
from coordinator.common.runtime.grpc.errors import log_internal_error
from worker_agent.cluster.state.core import Submitted
from worker_agent.cluster.state.operations import Operations, Outcome, Started, Unconfirmed, failed, request_deadline_s
from worker_agent.cluster.state.routing import ShardHint

IN_FLIGHT_MAX = 10_000
"""Maximum number of unanswered operations per stream."""
RESPONSE_BYTES_MAX = 16 << 20
"""Limit on buffered responses. It can be exceeded by one response."""

Write = Callable[[state_pb2.PipelineResponse], Awaitable[None]]


class Pipeline:
    """Runs the operations that arrive on one client's Pipeline stream, and sends their outcomes. Not thread-safe."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._outgoing: SendWindow[state_pb2.NumberedOutcome] = SendWindow()
        self._in_flight = 0
        """Operations received whose response has not been written."""
        self._unconfirmed_bytes = 0
        """The size of the responses that wait for their barriers."""
        self._is_receiving = True
        """False once the client has closed its side of the stream."""
        self._is_stopping = False
        """True once new operations are rejected."""
        self._closed = asyncio.Event()
        self._written = asyncio.Event()
        """Set and replaced after each batch of responses is written."""
        self._tasks = BackgroundTasks(ignore_error)
        """The asyncio tasks that read requests, write responses, and run operations that await more than a commit."""

    async def run(self, requests: AsyncIterator[state_pb2.PipelineRequest], write: Write) -> None:
        """Serve until the client is done and has all responses. Raises InvalidRequest for a malformed message."""
        await write(state_pb2.PipelineResponse())
        reader = self._tasks.spawn(self._read(requests))
        writer = self._tasks.spawn(self._write(write))
        try:
            await writer
            await reader
        finally:
            self._closed.set()
            self._outgoing.end()
            await self._tasks.close()

    def stop(self) -> None:
        """Reject further operations and notify the client."""
        self._is_stopping = True
        self._in_flight += 1
        self._respond(0, None)

    async def finish(self, within_s: float) -> None:
        """Stop, and wait up to `within_s` for the client to receive all responses."""
        self.stop()
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._closed.wait()

    @property
    def _is_full(self) -> bool:
        return self._in_flight >= IN_FLIGHT_MAX or self._outgoing.bytes + self._unconfirmed_bytes >= RESPONSE_BYTES_MAX

    async def _read(self, requests: AsyncIterator[state_pb2.PipelineRequest]) -> None:
        try:
            async for request in requests:
                self._outgoing.note_read(request.part)
                received_at_s = asyncio.get_running_loop().time()
                for numbered in request.operations:
                    while self._is_full:
                        await self._written.wait()
                    await self._operations.admission.wait_for_slice()
                    self._begin(numbered, received_at_s)
        finally:
            self._is_receiving = False
            if not self._in_flight:
                self._outgoing.end()

    async def _write(self, write: Write) -> None:
        while (outcomes := await self._outgoing.take()) is not None:
            await write(state_pb2.PipelineResponse(outcomes=outcomes, read_part=self._outgoing.take_ack()))
            self._in_flight -= len(outcomes)
            self._written.set()
            self._written = asyncio.Event()
            if not self._in_flight and not self._is_receiving:
                return

    def _begin(self, numbered: state_pb2.NumberedOperation, received_at_s: float) -> None:
        self._in_flight += 1
        waited_s = asyncio.get_running_loop().time() - received_at_s
        left_s = numbered.timeout_ms / 1_000 - waited_s if numbered.timeout_ms else None
        deadline_s = request_deadline_s(left_s)
        started: Started
        if self._is_stopping:
            started = failed(NotPrimary("the worker is shutting down; try again"))
        else:
            try:
                started = self._operations.start(
                    numbered.operation, deadline_s, ShardHint(numbered.shard_id, numbered.epoch)
                )
            except Exception as error:
                started = _internal_error(error)
        if isinstance(started, Outcome):
            self._respond(numbered.number, started)
        elif isinstance(started, Unconfirmed):
            self._respond_when_confirmed(numbered, deadline_s, started)
        elif isinstance(started, asyncio.Future):
            self._respond_when_done(numbered, deadline_s, started)
        else:
            self._run_slow(numbered.number, started)

    def _respond_when_done(
        self, numbered: state_pb2.NumberedOperation, deadline_s: float, submitted: Submitted
    ) -> None:
        """Respond to a write when it completes or its deadline passes."""

        def on_done(_: object = None) -> None:
            timer.cancel()
            submitted.remove_done_callback(on_done)
            if submitted.done() and not submitted.cancelled() and submitted.exception() is None:
                self._respond(numbered.number, Outcome(write=state_pb2.WriteResponse(version=submitted.result())))
            else:
                finishing = self._operations.finish(submitted, numbered.operation.write, deadline_s)
                self._run_slow(numbered.number, finishing)

        timer = asyncio.get_running_loop().call_at(deadline_s, on_done)
        submitted.add_done_callback(on_done)

    def _respond_when_confirmed(
        self, numbered: state_pb2.NumberedOperation, deadline_s: float, read: Unconfirmed
    ) -> None:
        """Respond to a read when its barrier passes. If that fails or the deadline comes first, read again."""
        size_bytes = read.outcome.ByteSize()
        self._unconfirmed_bytes += size_bytes

        def on_done(_: object) -> None:
            timer.cancel()
            self._unconfirmed_bytes -= size_bytes
            if read.has_passed:
                self._respond(numbered.number, read.outcome)
            else:
                self._run_slow(numbered.number, self._operations.read_again(numbered.operation, deadline_s))

        timer = asyncio.get_running_loop().call_at(deadline_s, read.barrier.cancel)
        read.barrier.add_done_callback(on_done)

    def _run_slow(self, number: int, coroutine: Coroutine[Any, Any, Outcome]) -> None:
        if self._outgoing.is_over:
            coroutine.close()
        else:
            self._tasks.spawn(coroutine).add_done_callback(partial(self._on_task_done, number))

    def _on_task_done(self, number: int, task: asyncio.Task[Outcome]) -> None:
        if task.cancelled():
            self._respond(number, failed(OutcomeUnknown("the worker stopped before the operation completed")))
        else:
            error = task.exception()
            self._respond(number, task.result() if error is None else _internal_error(error))

    def _respond(self, number: int, outcome: Outcome | None) -> None:
        self._outgoing.put(state_pb2.NumberedOutcome(number=number, outcome=outcome))


def _internal_error(error: BaseException) -> Outcome:
    """Log an unexpected exception and fail only the operation that raised it."""
    return failed(log_internal_error(error, "a pipeline"))
