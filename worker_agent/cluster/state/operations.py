"""Run the individual operations of a batch or pipeline, each with its own outcome.

Operations that complete immediately do not need a task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.grpc.errors import encode_error
from worker_agent.cluster.state.core import StateCore, Submitted
from worker_agent.cluster.state.routing import Routing, ShardHint

CALL_TIMEOUT_S = 30.0
"""The default and maximum timeout of a request."""
RESPONSE_RESERVE_S = 0.05
"""Requests expire this long before the caller's deadline, so that the caller learns whether they started."""

NO_HINT = ShardHint()

Outcome = state_pb2.OperationOutcome


class Unconfirmed(NamedTuple):
    """The outcome of a read or scan, which may be sent only if `barrier` passes."""

    outcome: Outcome
    barrier: asyncio.Future[Any]

    @property
    def has_passed(self) -> bool:
        """Whether the outcome may be sent."""
        return self.barrier.done() and not self.barrier.cancelled() and self.barrier.exception() is None


Started: TypeAlias = Outcome | Submitted | Unconfirmed | Coroutine[Any, Any, Outcome]
"""An immediate outcome, a submitted write, a read that awaits its barrier, or a coroutine that gives the outcome."""
Request = state_pb2.WriteRequest | state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.DescribeUserRequest


class Operations:
    """Runs operations on a StateCore and turns errors into outcomes. `authorize` raises to refuse a request."""

    def __init__(self, core: StateCore, authorize: Callable[[Any], None] | None = None) -> None:
        self._authorize = authorize
        self._core = core
        self.admission = core.admission

    def start(self, operation: state_pb2.Operation, deadline_s: float, hint: ShardHint = NO_HINT) -> Started:
        """Start an operation, using the fast path if possible."""
        try:
            self.admission.check_deadline(deadline_s)
            kind = operation.WhichOneof("operation")
            if self._authorize and kind:
                self._authorize(getattr(operation, kind))
            match kind:
                case "write":
                    write = operation.write
                    written = self._core.try_write(write)
                    if isinstance(written, state_pb2.WriteResponse):
                        return Outcome(write=written)
                    return written or self._write(None, write, request_scope(write, deadline_s, hint))
                case "read":
                    items = self._core.try_read(operation.read)
                    if items is not None:
                        return _after(items.barrier, Outcome(read=items.response))
                    return self._read(operation.read, request_scope(operation.read, deadline_s, hint))
                case "scan":
                    page = self._core.try_scan(operation.scan)
                    if page is not None:
                        return _after(page.barrier, Outcome(scan=page.response))
                    return self._scan(operation.scan, request_scope(operation.scan, deadline_s, hint))
                case _:
                    raise InvalidRequest(
                        "unknown operation type: expected write, read or scan; the client may be newer than this worker"
                    )
        except CoordinatorError as error:
            return failed(error)

    async def finish(self, submitted: Submitted, request: state_pb2.WriteRequest, deadline_s: float) -> Outcome:
        """Return the outcome of a write from `start` that has failed or is still pending."""
        return await self._write(submitted, request, request_scope(request, deadline_s))

    async def confirm(self, read: Unconfirmed, operation: state_pb2.Operation, deadline_s: float) -> Outcome:
        """Return the outcome of a read from `start` once its barrier has passed. If that fails, read again."""
        with suppress(TimeoutError, CoordinatorError):
            async with asyncio.timeout_at(deadline_s):
                await read.barrier
            return read.outcome
        return await self.read_again(operation, deadline_s)

    async def read_again(self, operation: state_pb2.Operation, deadline_s: float) -> Outcome:
        """Route a read or scan whose barrier did not pass. After the deadline, its error says what it waited for."""
        if operation.HasField("read"):
            return await self._read(operation.read, request_scope(operation.read, deadline_s))
        return await self._scan(operation.scan, request_scope(operation.scan, deadline_s))

    async def _write(self, submitted: Submitted | None, request: state_pb2.WriteRequest, scope: Routing) -> Outcome:
        try:
            if submitted is None:
                return Outcome(write=await self._core.write(request, scope))
            return Outcome(write=await self._core.finish_write(submitted, request, scope))
        except CoordinatorError as error:
            return failed(error)

    async def _read(self, request: state_pb2.ReadRequest, scope: Routing) -> Outcome:
        try:
            return Outcome(read=await self._core.read(request, scope))
        except CoordinatorError as error:
            return failed(error)

    async def _scan(self, request: state_pb2.ScanRequest, scope: Routing) -> Outcome:
        try:
            return Outcome(scan=await self._core.scan(request, scope))
        except CoordinatorError as error:
            return failed(error)


def _after(barrier: asyncio.Future[Any] | None, outcome: Outcome) -> Outcome | Unconfirmed:
    return outcome if barrier is None else Unconfirmed(outcome, barrier)


def request_scope(request: Request, deadline_s: float, hint: ShardHint = NO_HINT) -> Routing:
    """Build a request's Routing: its deadline, shard hint and size, and whether it is forwarded or safe to retry."""
    is_idempotent = not isinstance(request, state_pb2.WriteRequest) or bool(request.request_id)
    return Routing(deadline_s, request.is_forwarded, hint, request.ByteSize(), is_idempotent)


def request_deadline_s(left_s: float | None) -> float:
    """Convert the caller's remaining time into a deadline on the event loop's clock."""
    now_s = asyncio.get_running_loop().time()
    if left_s is None:
        return now_s + CALL_TIMEOUT_S
    reserve_s = min(RESPONSE_RESERVE_S, left_s / 10)
    return now_s + min(left_s - reserve_s, CALL_TIMEOUT_S)


def failed(error: CoordinatorError) -> Outcome:
    """Wrap an error in an outcome."""
    return Outcome(error=encode_error(error).SerializeToString())
