"""The worker's end of a pipeline: one stream of one client, whose operations begin as they come and end as they may.

Answers that end while others are being written leave together. Who asks faster than this worker answers, or does not
read the answers, is not read on: then gRPC's flow control holds him up, and no memory here.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from coordinator.api.v1 import state_pb2
from coordinator.client.outbox import Outbox
from coordinator.model.errors import Expired, NotPrimary, OutcomeUnknown
from coordinator.runtime.grpc_errors import log_internal_error
from worker_agent.state.core import Submitted
from worker_agent.state.operations import Operations, Outcome, Started, Turns, failed, give_up_at_s
from worker_agent.state.routing import Known

OPEN_MAX = 10_000
"""Operations of one stream that are begun and not answered."""
ANSWER_BYTES_MAX = 16 << 20
"""Of answers that wait to be sent; one more may come on top."""

Write = Callable[[state_pb2.PipelineResponse], Awaitable[None]]


class Pipeline:
    """One stream. Belongs to one event loop."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._outbox: Outbox[state_pb2.NumberedOutcome] = Outbox()
        self._open = 0
        """Operations that came and whose answer has not been written."""
        self._is_asked = True
        """False once the client asks no more."""
        self._is_stopping = False
        """True once what comes is refused."""
        self._over = asyncio.Event()
        self._written = asyncio.Event()
        """Set, and replaced, whenever answers have been written."""
        self._tasks: set[asyncio.Task[Outcome]] = set()
        """Operations that wait for something else than the disks."""

    async def run(self, requests: AsyncIterator[state_pb2.PipelineRequest], write: Write) -> None:
        """Returns when nothing more is asked and everything answered. Raises InvalidRequest for bytes that are none."""
        await write(state_pb2.PipelineResponse())
        reader = asyncio.create_task(self._read(requests))
        writer = asyncio.create_task(self._write(write))
        try:
            await writer
            await reader
        finally:
            self._over.set()
            self._outbox.end()
            tasks = (reader, writer, *self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def stop(self) -> None:
        """Begins nothing more, and says so."""
        self._is_stopping = True
        self._open += 1
        self._answer(0, None)

    async def finish(self, within_s: float) -> None:
        """Stops, and returns when the client has all answers, or the time is over."""
        self.stop()
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._over.wait()

    async def _read(self, requests: AsyncIterator[state_pb2.PipelineRequest]) -> None:
        try:
            async for request in requests:
                self._outbox.note_read(request.part)
                came_s, turns = asyncio.get_running_loop().time(), Turns()
                for numbered in request.operations:
                    while self._open >= OPEN_MAX or self._outbox.bytes >= ANSWER_BYTES_MAX:
                        await self._written.wait()
                    self._begin(numbered, came_s)
                    await turns.take()
        finally:
            self._is_asked = False
            if not self._open:
                self._outbox.end()

    async def _write(self, write: Write) -> None:
        while (outcomes := await self._outbox.take()) is not None:
            await write(state_pb2.PipelineResponse(outcomes=outcomes, read_part=self._outbox.take_ack()))
            self._open -= len(outcomes)
            self._written.set()
            self._written = asyncio.Event()
            if not self._open and not self._is_asked:
                return

    def _begin(self, numbered: state_pb2.NumberedOperation, came_s: float) -> None:
        self._open += 1
        waited_s = asyncio.get_running_loop().time() - came_s
        left_s = numbered.timeout_ms / 1_000 - waited_s if numbered.timeout_ms else None
        end_s = give_up_at_s(left_s)
        started: Started
        if self._is_stopping:
            started = failed(NotPrimary("this worker stops; ask again"))
        elif left_s is not None and left_s <= 0:
            started = failed(Expired("the deadline came before the operation could be begun"))
        else:
            try:
                started = self._operations.start(numbered.operation, end_s, Known(numbered.shard_id, numbered.epoch))
            except Exception as error:
                started = _bug(error)
        if isinstance(started, Outcome):
            self._answer(numbered.number, started)
        elif isinstance(started, asyncio.Future):
            self._await(numbered, end_s, started)
        else:
            self._go_on(numbered.number, started)

    def _await(self, numbered: state_pb2.NumberedOperation, end_s: float, submitted: Submitted) -> None:
        """Answers a write once it has ended, or its time is over."""

        def ended(_: object = None) -> None:
            timer.cancel()
            submitted.remove_done_callback(ended)
            if submitted.done() and not submitted.cancelled() and submitted.exception() is None:
                self._answer(numbered.number, Outcome(write=state_pb2.WriteResponse(version=submitted.result())))
            else:
                self._go_on(numbered.number, self._operations.finish(submitted, numbered.operation.write, end_s))

        timer = asyncio.get_running_loop().call_at(end_s, ended)
        submitted.add_done_callback(ended)

    def _go_on(self, number: int, rest: Coroutine[Any, Any, Outcome]) -> None:
        if self._outbox.is_over:
            rest.close()
            return
        task = asyncio.create_task(rest)
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_ended, number))

    def _on_ended(self, number: int, task: asyncio.Task[Outcome]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            self._answer(number, failed(OutcomeUnknown("the worker stopped before this was answered")))
        else:
            error = task.exception()
            self._answer(number, task.result() if error is None else _bug(error))

    def _answer(self, number: int, outcome: Outcome | None) -> None:
        self._outbox.put(state_pb2.NumberedOutcome(number=number, outcome=outcome))


def _bug(error: BaseException) -> Outcome:
    """What the client hears of an exception that nobody expected; the others of its operations go on."""
    return failed(log_internal_error(error, "a pipeline"))
