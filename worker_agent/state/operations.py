"""One operation among many on users' state: begun at once, answered when it ends, with an outcome of its own.

What can be answered at once costs no task of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeAlias

from coordinator.api.v1 import state_pb2
from coordinator.model.errors import CoordinatorError, InvalidRequest
from coordinator.runtime.grpc_errors import encode_error
from worker_agent.state.core import StateCore, Submitted
from worker_agent.state.routing import Known, Scope

CALL_TIMEOUT_S = 30.0
"""Deadline of who set none, and the longest that there is."""
TURN_S = 0.01
"""So long operations may begin before the event loop's others have a turn: leases and heartbeats above all."""
ANSWER_RESERVE_S = 0.05
"""A request ends so long before its caller gives up, so that the caller hears whether it was begun."""

NOTHING_KNOWN = Known()

Outcome = state_pb2.OperationOutcome
Started: TypeAlias = Outcome | Submitted | Coroutine[Any, Any, Outcome]
"""An operation that was answered at once, or submitted, or how it goes on."""
Request = state_pb2.WriteRequest | state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.DescribeUserRequest


class Turns:
    """Lets others go on while many operations begin one after the other. Belongs to one event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._until_s = self._loop.time() + TURN_S

    async def take(self) -> None:
        """Returns at once, or after everybody else once it has been long enough."""
        if self._loop.time() >= self._until_s:
            await asyncio.sleep(0)
            self._until_s = self._loop.time() + TURN_S


class Operations:
    """Begins and ends them."""

    def __init__(self, core: StateCore) -> None:
        self._core = core

    def start(self, operation: state_pb2.Operation, give_up_at_s: float, known: Known = NOTHING_KNOWN) -> Started:
        """Answers an operation at once, or submits it, or says how it goes on."""
        try:
            match operation.WhichOneof("operation"):
                case "write":
                    write = operation.write
                    written = self._core.try_write(write)
                    if isinstance(written, state_pb2.WriteResponse):
                        return Outcome(write=written)
                    return written or self._write(None, write, scope_of(write, give_up_at_s, known))
                case "read":
                    response = self._core.try_read(operation.read)
                    if response is not None:
                        return Outcome(read=response)
                    return self._read(operation.read, scope_of(operation.read, give_up_at_s, known))
                case "scan":
                    page = self._core.try_scan(operation.scan)
                    if page is not None:
                        return Outcome(scan=page)
                    return self._scan(operation.scan, scope_of(operation.scan, give_up_at_s, known))
                case _:
                    raise InvalidRequest("an operation is neither write nor read nor scan; is the caller newer?")
        except CoordinatorError as error:
            return failed(error)

    async def finish(self, submitted: Submitted, request: state_pb2.WriteRequest, give_up_at_s: float) -> Outcome:
        """The outcome of a write that `start` submitted and that has not simply been applied."""
        return await self._write(submitted, request, scope_of(request, give_up_at_s))

    async def _write(self, submitted: Submitted | None, request: state_pb2.WriteRequest, scope: Scope) -> Outcome:
        try:
            if submitted is None:
                return Outcome(write=await self._core.write(request, scope))
            return Outcome(write=await self._core.settle(submitted, request, scope))
        except CoordinatorError as error:
            return failed(error)

    async def _read(self, request: state_pb2.ReadRequest, scope: Scope) -> Outcome:
        try:
            return Outcome(read=await self._core.read(request, scope))
        except CoordinatorError as error:
            return failed(error)

    async def _scan(self, request: state_pb2.ScanRequest, scope: Scope) -> Outcome:
        try:
            return Outcome(scan=await self._core.scan(request, scope))
        except CoordinatorError as error:
            return failed(error)


def scope_of(request: Request, give_up_at_s: float, known: Known = NOTHING_KNOWN) -> Scope:
    """The bounds of one request."""
    may_repeat = not isinstance(request, state_pb2.WriteRequest) or bool(request.request_id)
    return Scope(give_up_at_s, request.is_forwarded, known, request.ByteSize(), may_repeat)


def give_up_at_s(left_s: float | None) -> float:
    """When a request ends whose caller waits for so long, by the event loop's clock."""
    now_s = asyncio.get_running_loop().time()
    if left_s is None:
        return now_s + CALL_TIMEOUT_S
    reserve_s = min(ANSWER_RESERVE_S, left_s / 10)
    return now_s + min(left_s - reserve_s, CALL_TIMEOUT_S)


def failed(error: CoordinatorError) -> Outcome:
    """The outcome of an operation that ended with an error."""
    return Outcome(error=encode_error(error).SerializeToString())
