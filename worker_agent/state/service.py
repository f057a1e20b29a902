"""The gRPC StateService of a worker: requests in, the core's answers out, deadlines and forwarding hints between.

`Execute` starts all its operations before it waits for any, so that their writes reach the disks together; `Pipeline`
(pipeline.py) does the same with whatever has come, and is what the Python client and other workers use.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any

from grpc import aio

from coordinator.api.v1 import state_pb2, state_pb2_grpc
from coordinator.client.workers import SHARD_METADATA, WorkerLinks
from coordinator.config.settings import StateSettings
from coordinator.model.errors import InvalidRequest, Overloaded, TimedOut
from coordinator.runtime.grpc_handlers import generic_handlers_only
from coordinator.security.credentials import Credentials
from worker_agent.state.core import StateCore
from worker_agent.state.interface import ShardHost
from worker_agent.state.operations import (
    CALL_TIMEOUT_S,
    Operations,
    Outcome,
    Request,
    Started,
    Turns,
    failed,
    give_up_at_s,
    scope_of,
)
from worker_agent.state.pipeline import Pipeline
from worker_agent.state.routing import Known, Router, Scope, known_of

OPERATIONS_MAX = 1_000
FINISH_S = 1.0
"""How long what pipelines have begun may take when the worker stops."""
EXECUTE_BYTES_MAX = 12 << 20
"""Answers of one Execute: a message has at most 16 MiB."""

_log = logging.getLogger(__name__)

Context = aio.ServicerContext[Any, Any]


class StateService(state_pb2_grpc.StateServiceServicer):
    """Serves users' state. `core` is for applications on the same worker."""

    def __init__(self, host: ShardHost, settings: StateSettings, node_id: str, credentials: Credentials | None) -> None:
        self._links = WorkerLinks(credentials)
        self.router = Router(host, self._links, node_id)
        self.core = StateCore(host, self.router, settings)
        self._operations = Operations(self.core)
        self._pipelines: set[Pipeline] = set()
        self._is_closed = False

    def register(self, server: aio.Server) -> None:
        """Adds the service to a server that has not started."""
        state_pb2_grpc.add_StateServiceServicer_to_server(self, generic_handlers_only(server))

    def expect(self, address: str) -> None:
        """A shard may go to the worker there soon: what is still asked here is passed on to it."""
        if not self._is_closed:
            self._links.expect(address)

    async def close(self) -> None:
        """Answers what pipelines have begun, takes no more, and ends the connections to other workers."""
        self._is_closed = True
        await asyncio.gather(*(pipeline.finish(FINISH_S) for pipeline in self._pipelines))
        await self._links.close()

    async def Write(self, request: state_pb2.WriteRequest, context: Context) -> state_pb2.WriteResponse:
        """Applies mutations of one user."""
        return await self.core.write(request, _call_scope(request, context))

    async def Read(self, request: state_pb2.ReadRequest, context: Context) -> state_pb2.ReadResponse:
        """Keys of one user."""
        return await self.core.read(request, _call_scope(request, context))

    async def Scan(self, request: state_pb2.ScanRequest, context: Context) -> state_pb2.ScanResponse:
        """A page of one user's keys."""
        return await self.core.scan(request, _call_scope(request, context))

    async def DescribeUser(
        self, request: state_pb2.DescribeUserRequest, context: Context
    ) -> state_pb2.DescribeUserResponse:
        """How much one user keeps."""
        return await self.core.describe(request, _call_scope(request, context))

    async def ListUsers(self, request: state_pb2.ListUsersRequest, context: Context) -> state_pb2.ListUsersResponse:
        """List a page of users from one shard."""
        return await self.core.list_users(request, Scope(give_up_at_s(context.time_remaining()), is_forwarded=True))

    async def ExportUsers(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request: state_pb2.ExportUsersRequest, context: Context
    ) -> None:
        """Stream a snapshot of one shard."""

        async def send(batch: state_pb2.ExportUsersResponse) -> None:
            # An open snapshot blocks checkpoints, so a stalled client must not hold it indefinitely.
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    await context.write(batch)
            except TimeoutError:
                raise TimedOut(f"export aborted: the client read nothing for {CALL_TIMEOUT_S:g} s") from None

        scope = Scope(give_up_at_s(context.time_remaining()), is_forwarded=True)
        await self.core.export_users(request.from_hash, scope, send)

    async def ImportUsers(
        self, request: state_pb2.ImportUsersRequest, context: Context
    ) -> state_pb2.ImportUsersResponse:
        """Load backup data into a shard that is being restored."""
        scope = Scope(
            give_up_at_s(context.time_remaining()), is_forwarded=True, size=request.ByteSize(), is_import=True
        )
        await self.core.import_users(request, scope)
        return state_pb2.ImportUsersResponse()

    async def Execute(self, request: state_pb2.ExecuteRequest, context: Context) -> state_pb2.ExecuteResponse:
        """Many operations, each with an outcome of its own."""
        count = len(request.operations)
        if count > OPERATIONS_MAX:
            raise InvalidRequest(f"one call has at most {OPERATIONS_MAX} operations, this one {count}; make several")
        end_s = give_up_at_s(context.time_remaining())
        started = await self._start_all(request.operations, end_s)
        # Those that wait for something else than the disks go on meanwhile, each in a task of its own.
        tasks = {index: asyncio.ensure_future(one) for index, one in enumerate(started) if isinstance(one, Coroutine)}
        try:
            submitted = {index: one for index, one in enumerate(started) if isinstance(one, asyncio.Future)}
            if submitted:
                await asyncio.wait(submitted.values(), timeout=end_s - asyncio.get_running_loop().time())
            outcomes: dict[int, Outcome] = {}
            for index, one in submitted.items():
                if one.done() and one.exception() is None:
                    outcomes[index] = Outcome(write=state_pb2.WriteResponse(version=one.result()))
                else:
                    finish = self._operations.finish(one, request.operations[index].write, end_s)
                    tasks[index] = asyncio.ensure_future(finish)
            outcomes |= {index: await task for index, task in tasks.items()}
        finally:
            for task in tasks.values():
                task.cancel()
        in_order = [one if isinstance(one, Outcome) else outcomes[index] for index, one in enumerate(started)]
        return state_pb2.ExecuteResponse(outcomes=_fitting(in_order))

    async def Pipeline(  # type: ignore[override]  # A coroutine that writes, which the generated types do not know.
        self, request_iterator: AsyncIterator[state_pb2.PipelineRequest], context: Context
    ) -> None:
        """Operations as they come, answers as they end."""
        pipeline = Pipeline(self._operations)
        if self._is_closed:
            pipeline.stop()
        self._pipelines.add(pipeline)
        try:
            await pipeline.run(request_iterator, context.write)
        finally:
            self._pipelines.discard(pipeline)

    async def _start_all(self, operations: Iterable[state_pb2.Operation], end_s: float) -> list[Started]:
        """Starts each; once what was read fills the answer, no more is read."""
        started: list[Started] = []
        read_bytes, turns = 0, Turns()
        for operation in operations:
            is_full = read_bytes >= EXECUTE_BYTES_MAX and operation.WhichOneof("operation") in ("read", "scan")
            one = _too_much() if is_full else self._operations.start(operation, end_s)
            read_bytes += one.ByteSize() if isinstance(one, Outcome) else 0
            started.append(one)
            await turns.take()
        return started


def _call_scope(request: Request, context: Context) -> Scope:
    """The bounds of a call."""
    known = Known()
    for name, value in context.invocation_metadata() or ():
        if name == SHARD_METADATA and isinstance(value, str):
            known = known_of(value)
    return scope_of(request, give_up_at_s(context.time_remaining()), known)


def _too_much() -> Outcome:
    return failed(Overloaded("the answers of one call are full; ask for this one again"))


def _fitting(outcomes: list[Outcome]) -> list[Outcome]:
    """The outcomes, as far as they fit into one message; reads behind that are to be asked for again."""
    total = 0
    for index, outcome in enumerate(outcomes):
        size = outcome.ByteSize()
        if total + size > EXECUTE_BYTES_MAX and outcome.WhichOneof("outcome") in ("read", "scan"):
            outcomes[index] = outcome = _too_much()
            size = outcome.ByteSize()
        total += size
    return outcomes
