"""Run a batch of independent state operations, grouped by worker and sent concurrently.

Operations that fail with a retryable error are routed again in the next round.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import CoordinatorError, IndefiniteError, NotPrimary, Overloaded
from coordinator.common.rpc.shard_map import ShardTable, Target
from coordinator.common.rpc.state.calls import Attempts, Deadline, StateCalls
from coordinator.common.rpc.state.types import Message, Result, answered_by, result_of

CHUNK_OPERATIONS = 500
CHUNK_BYTES = 4 << 20
"""The limits per RPC. They keep messages below 16 MiB and let several RPCs run concurrently."""


@dataclass(frozen=True, slots=True)
class _Part:
    """An unfinished operation."""

    index: int
    operation: state_pb2.Operation
    message: Message
    """The request inside `operation`."""
    attempts: Attempts


@dataclass(frozen=True, slots=True)
class _Routed:
    """An operation with its destination for the current round."""

    part: _Part
    target: Target
    address: str


class OperationBatch:
    """One call of `AsyncStateClient.execute`."""

    def __init__(self, calls: StateCalls, operations: Sequence[state_pb2.Operation], clock: Deadline) -> None:
        self._calls = calls
        self._clock = clock
        self._results: list[Result | CoordinatorError | None] = [None] * len(operations)
        self._overloads: dict[str, Overloaded] = {}
        self._left: list[_Part] = []
        for index, operation in enumerate(operations):
            message = getattr(operation, operation.WhichOneof("operation") or "write")
            self._left.append(_Part(index, operation, message, Attempts(message)))

    async def run(self, table: ShardTable) -> list[Result | CoordinatorError]:
        """Return a result or an error for each operation, in input order."""
        while True:
            chunks = list(_chunks(self._route(table)))
            await asyncio.gather(*(self._send(chunk, table) for chunk in chunks))
            self._left = [part for part in self._left if self._results[part.index] is None]
            if not self._left:
                return [result for result in self._results if result is not None]
            is_redirected = all(part.attempts.hint for part in self._left)
            if not await self._calls.wait(self._clock, at_once=is_redirected):
                for part in self._left:
                    self._results[part.index] = part.attempts.final()
                return [result for result in self._results if result is not None]
            if not is_redirected:
                table = await self._calls.refresh_or_keep(self._clock, table)

    def _route(self, table: ShardTable) -> list[_Routed]:
        """Route the unfinished operations, recording a failure for those without a destination."""
        routed = []
        for part in self._left:
            try:
                target = table.locate(part.message.user)
                if not (address := part.attempts.hint or target.address):
                    raise NotPrimary(f"shard {target.shard_id} has no primary at the moment", shard_id=target.shard_id)
            except CoordinatorError as error:
                self._failed(part, error, "")
            else:
                routed.append(_Routed(part, target, address))
        return routed

    async def _send(self, chunk: list[_Routed], table: ShardTable) -> None:
        """Send one chunk to its worker once the window has room, and record the outcomes."""
        try:
            slot = await self._calls.windows.for_batch(chunk[0].address).acquire(self._clock.queue_s())
        except Overloaded as error:
            for one in chunk:
                one.part.attempts.failed(error)
                self._results[one.part.index] = one.part.attempts.final()
            return
        try:
            await self._execute(chunk, table)
            if (overload := self._overloads.pop(chunk[0].address, None)) is not None:
                await self._clock.obey_hint(overload)
        finally:
            slot.release()

    async def _execute(self, chunk: list[_Routed], table: ShardTable) -> None:
        address = chunk[0].address
        request = state_pb2.ExecuteRequest(operations=[one.part.operation for one in chunk])
        try:
            link = await self._calls.connect(address, self._clock)
            call = link.state.Execute(request, timeout=self._clock.attempt_s())
            targets = [(one.part.message.user, one.target) for one in chunk]
            response: state_pb2.ExecuteResponse = await self._calls.watched(call, link, targets)
            if len(response.outcomes) != len(chunk):
                raise IndefiniteError(f"{address} answered {len(response.outcomes)} of {len(chunk)} operations")
        except CoordinatorError as error:
            for one in chunk:
                self._failed(one.part, error, address)
            return
        for one, outcome in zip(chunk, response.outcomes, strict=True):
            result = result_of(outcome)
            self._calls.follow(table, one.target.shard_id, answered_by(outcome))
            if isinstance(result, CoordinatorError):
                self._failed(one.part, result, address)
            else:
                self._results[one.part.index] = result

    def _failed(self, part: _Part, error: CoordinatorError, address: str) -> None:
        if isinstance(error, Overloaded):
            self._overloads[address] = error
        if not part.attempts.failed(error, address):
            self._results[part.index] = part.attempts.final()


def _chunks(routed: list[_Routed]) -> Iterator[list[_Routed]]:
    """Group operations by address into chunks within the RPC limits."""
    by_address: dict[str, list[_Routed]] = {}
    for one in routed:
        by_address.setdefault(one.address, []).append(one)
    for group in by_address.values():
        chunk: list[_Routed] = []
        size = 0
        for one in group:
            added = one.part.operation.ByteSize()
            if chunk and (len(chunk) == CHUNK_OPERATIONS or size + added > CHUNK_BYTES):
                yield chunk
                chunk, size = [], 0
            chunk.append(one)
            size += added
        yield chunk
