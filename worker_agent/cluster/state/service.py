"""The worker's gRPC StateService, which passes requests to StateCore with their deadlines and routing hints.

`Execute` starts all its operations before awaiting any, so their writes share a group commit. `Pipeline` (pipeline.py)
does the same for a stream; the Python client and forwarding workers use it.

An instance's grant is checked on arrival, before the request is run or forwarded with this worker's own authority.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from grpc import aio

from coordinator.api.v1 import state_pb2, state_pb2_grpc
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    Forbidden,
    InvalidRequest,
    NotPrimary,
    Overloaded,
    TimedOut,
)
from coordinator.common.model.keys import GENERATION_KEY, IMPORT_KEY, PURGE_KEY, SYSTEM_PREFIX, SYSTEM_USER
from coordinator.common.rpc.state.types import Response, response_of
from coordinator.common.rpc.workers import SHARD_METADATA, WorkerLinks
from coordinator.common.runtime.grpc.handlers import generic_handlers_only
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.interceptor import caller_of, instance_of
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.interface import ShardHost
from worker_agent.cluster.state.operations import (
    CALL_TIMEOUT_S,
    Operations,
    Outcome,
    Request,
    Started,
    Unconfirmed,
    failed,
    request_deadline_s,
    request_scope,
)
from worker_agent.cluster.state.pipeline import Pipeline
from worker_agent.cluster.state.routing import Router, Routing, ShardHint, parse_shard_hint

OPERATIONS_MAX = 1_000
DRAIN_TIMEOUT_S = 1.0
"""Grace period for in-flight pipeline operations at shutdown."""
EXECUTE_BYTES_MAX = 12 << 20
"""Size limit of an Execute response, below the 16 MiB message limit."""


Context = aio.ServicerContext[Any, Any]
CheckGrant = Callable[[Any, str], None]
"""Raises Forbidden unless the instance with this id may make a read, scan or write request."""


class ExternalData(Protocol):
    """Exports and restores data that is stored outside the shards but belongs in a backup: blob chunks in a bucket.

    See worker_agent/cluster/blobs/backup.py.
    """

    def exporting(self) -> AbstractContextManager[None]: ...
    def export(self, batch: state_pb2.ExportUsersResponse) -> AsyncIterator[state_pb2.ExportUsersResponse]: ...
    async def restore(self, request: state_pb2.ImportUsersRequest) -> None: ...


class StateService(state_pb2_grpc.StateServiceServicer):
    """Serves user state over gRPC. Local applications use `core` directly."""

    def __init__(
        self,
        host: ShardHost,
        settings: StateSettings,
        node_id: str,
        credentials: Credentials | None,
        check_grant: CheckGrant,
    ) -> None:
        self._check_grant = check_grant
        self._links = WorkerLinks(credentials)
        self.router = Router(host, self._links, node_id)
        self.core = StateCore(host, self.router, settings)
        self._operations = Operations(self.core)
        self._pipelines: set[Pipeline] = set()
        self._is_closed = False
        self.external: ExternalData | None = None

    def register(self, server: aio.Server) -> None:
        """Add the service to a server that has not started yet."""
        state_pb2_grpc.add_StateServiceServicer_to_server(self, generic_handlers_only(server))

    def expect(self, address: str) -> None:
        """Connect in advance to a worker that may take over a shard, ready to forward requests to it."""
        if not self._is_closed:
            self._links.expect(address)

    async def close(self) -> None:
        """Drain the pipelines and close the connections to other workers."""
        self._is_closed = True
        self.router.stop_holding()
        await asyncio.gather(*(pipeline.finish(DRAIN_TIMEOUT_S) for pipeline in self._pipelines))
        await self._links.close()

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, shard_id: int, epoch: int
    ) -> asyncio.Future[Response]:
        """Run one of this worker's own operations, as if it had come through a pipeline."""

        async def run() -> Response:
            if self._is_closed:
                raise NotPrimary("the worker is shutting down; try again")
            deadline_s = request_deadline_s(timeout_s)
            await self.core.admission.wait_for_slice()
            started = self._operations.start(operation, deadline_s, ShardHint(shard_id, epoch))
            if isinstance(started, asyncio.Future):
                started = self._operations.finish(started, operation.write, deadline_s)
            elif isinstance(started, Unconfirmed):
                started = self._operations.confirm(started, operation, deadline_s)
            answer = response_of(started if isinstance(started, Outcome) else await started)
            if isinstance(answer, CoordinatorError):
                raise answer
            return answer

        return asyncio.create_task(run())

    async def Write(self, request: state_pb2.WriteRequest, context: Context) -> state_pb2.WriteResponse:
        """Apply one user's mutations atomically."""
        request.include_hidden = request.include_hidden and (_may_reach_hidden(context) or _is_for_erasure(request))
        return await self.core.write(request, await self._admit(request, context))

    async def Read(self, request: state_pb2.ReadRequest, context: Context) -> state_pb2.ReadResponse:
        """Read keys of one user."""
        request.include_hidden = request.include_hidden and (_may_reach_hidden(context) or _is_for_erasure(request))
        return await self.core.read(request, await self._admit(request, context))

    async def Scan(self, request: state_pb2.ScanRequest, context: Context) -> state_pb2.ScanResponse:
        """Return a page of one user's keys."""
        request.include_hidden = request.include_hidden and _may_reach_hidden(context)
        return await self.core.scan(request, await self._admit(request, context))

    async def DescribeUser(
        self, request: state_pb2.DescribeUserRequest, context: Context
    ) -> state_pb2.DescribeUserResponse:
        """Return a user's size, limits and shard."""
        return await self.core.describe(request, await self._admit(request, context))

    async def ListUsers(self, request: state_pb2.ListUsersRequest, context: Context) -> state_pb2.ListUsersResponse:
        """List a page of users from one shard."""
        return await self.core.list_users(
            request, Routing(request_deadline_s(context.time_remaining()), is_forwarded=True)
        )

    async def ExportUsers(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request: state_pb2.ExportUsersRequest, context: Context
    ) -> None:
        """Stream a snapshot of one shard."""

        async def send(batch: state_pb2.ExportUsersResponse) -> None:
            if batch.gaps and not request.accepts_gaps:
                raise CorruptData("the shard has corrupt data; use a newer clusterctl, which backs up the rest")
            # An open snapshot blocks checkpoints, so a stalled client must not hold it indefinitely.
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    await context.write(batch)
            except TimeoutError:
                raise TimedOut(f"export aborted: the client read nothing for {CALL_TIMEOUT_S:g} s") from None

        async def send_complete(batch: state_pb2.ExportUsersResponse) -> None:
            assert self.external is not None
            async for part in self.external.export(batch):
                await send(part)

        scope = Routing(request_deadline_s(context.time_remaining()), is_forwarded=True)
        with self.external.exporting() if self.external else nullcontext():
            await self.core.export_users(request.from_hash, scope, send_complete if self.external else send)

    async def ImportUsers(
        self, request: state_pb2.ImportUsersRequest, context: Context
    ) -> state_pb2.ImportUsersResponse:
        """Load backup data into a shard that is being restored."""
        scope = Routing(
            request_deadline_s(context.time_remaining()), is_forwarded=True, size=request.ByteSize(), is_import=True
        )
        await self.core.import_users(request, scope, self.external.restore if self.external else None)
        return state_pb2.ImportUsersResponse()

    async def Execute(self, request: state_pb2.ExecuteRequest, context: Context) -> state_pb2.ExecuteResponse:
        """Run a batch of independent operations."""
        count = len(request.operations)
        if count > OPERATIONS_MAX:
            raise InvalidRequest(f"too many operations: {count}; send at most {OPERATIONS_MAX} per call")
        deadline_s = request_deadline_s(context.time_remaining())
        self.core.admission.admit_call(deadline_s, is_batch=True)
        if not _may_reach_hidden(context):
            _exclude_hidden(request.operations)
        started = await self._start_all(request, deadline_s, self._operations_for(context))
        # Slow-path operations run concurrently, each in its own task.
        tasks = {
            index: asyncio.ensure_future(result)
            for index, result in enumerate(started)
            if isinstance(result, Coroutine)
        }
        try:
            submitted = {index: result for index, result in enumerate(started) if isinstance(result, asyncio.Future)}
            reads = {index: result for index, result in enumerate(started) if isinstance(result, Unconfirmed)}
            pending = [*submitted.values(), *(read.barrier for read in reads.values())]
            if pending:
                await asyncio.wait(pending, timeout=deadline_s - asyncio.get_running_loop().time())
            outcomes: dict[int, Outcome] = {}
            for index, read in reads.items():
                if read.has_passed:
                    outcomes[index] = read.outcome
                else:
                    confirm = self._operations.confirm(read, request.operations[index], deadline_s)
                    tasks[index] = asyncio.ensure_future(confirm)
            for index, result in submitted.items():
                if result.done() and result.exception() is None:
                    outcomes[index] = Outcome(write=state_pb2.WriteResponse(version=result.result()))
                else:
                    finish = self._operations.finish(result, request.operations[index].write, deadline_s)
                    tasks[index] = asyncio.ensure_future(finish)
            outcomes |= {index: await task for index, task in tasks.items()}
        finally:
            for task in tasks.values():
                task.cancel()
        in_order = [result if isinstance(result, Outcome) else outcomes[index] for index, result in enumerate(started)]
        return state_pb2.ExecuteResponse(outcomes=_limit_response_size(in_order))

    async def Pipeline(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request_iterator: AsyncIterator[state_pb2.PipelineRequest], context: Context
    ) -> None:
        """Run a stream of operations, responding to each as it completes."""
        if not _may_reach_hidden(context):
            request_iterator = _without_hidden(request_iterator)
        pipeline = Pipeline(self._operations_for(context))
        if self._is_closed:
            pipeline.stop()
        self._pipelines.add(pipeline)
        try:
            await pipeline.run(request_iterator, context.write)
        finally:
            self._pipelines.discard(pipeline)

    def _operations_for(self, context: Context) -> Operations:
        if not (instance_id := instance_of(context)):
            return self._operations
        address = context.peer()

        def authorize(request: Request) -> None:
            try:
                self._check_grant(request, instance_id)
            except Forbidden as error:  # It becomes an outcome, which the interceptor does not see.
                audit.refused(f"instance/{instance_id}", "StateService", str(error), address)
                raise

        return Operations(self.core, authorize)

    async def _admit(self, request: Request, context: Context) -> Routing:
        """Authorize a unary call, await admission and return its Routing. Raises Forbidden, Overloaded or Expired."""
        if not isinstance(request, state_pb2.DescribeUserRequest) and (instance_id := instance_of(context)):
            self._check_grant(request, instance_id)
        scope, admission = _call_scope(request, context), self.core.admission
        admission.admit_call(scope.deadline_s)
        await admission.wait_for_slice(scope.size)
        admission.check_deadline(scope.deadline_s)
        return scope

    async def _start_all(
        self, request: state_pb2.ExecuteRequest, deadline_s: float, operations: Operations
    ) -> list[Started]:
        """Start the operations, rejecting further reads once the response is full."""
        started: list[Started] = []
        read_bytes, request_bytes = 0, request.ByteSize()
        for operation in request.operations:
            await self.core.admission.wait_for_slice(request_bytes)
            is_full = read_bytes >= EXECUTE_BYTES_MAX and operation.WhichOneof("operation") in ("read", "scan")
            result = _response_full() if is_full else operations.start(operation, deadline_s)
            outcome = result.outcome if isinstance(result, Unconfirmed) else result
            read_bytes += outcome.ByteSize() if isinstance(outcome, Outcome) else 0
            started.append(result)
        return started


def _may_reach_hidden(context: Context) -> bool:
    """Return whether to honor `include_hidden`. Decide it here, because a forwarded request has the worker's role."""
    caller = caller_of(context)
    return caller is None or caller.role in (Role.WORKER, Role.INSTANCE, Role.OPERATOR)


def _is_for_erasure(request: state_pb2.WriteRequest | state_pb2.ReadRequest | state_pb2.ScanRequest) -> bool:
    """Return whether a request only uses the hidden keys that a service needs to export or erase a user."""
    if request.user.startswith(SYSTEM_PREFIX):
        return False
    if isinstance(request, state_pb2.ReadRequest):
        return set(request.keys) <= {GENERATION_KEY, IMPORT_KEY}
    if isinstance(request, state_pb2.WriteRequest):
        return _is_directory_purge(request)
    return False


def _is_directory_purge(request: state_pb2.WriteRequest) -> bool:
    """Return whether a write only deletes one visible key of a channels system user, and sets PURGE_KEY.

    That is how an entry of the channels' directory is erased. The match is strict, because a write with
    `include_hidden` has wider limits.
    """
    if not SYSTEM_USER.fullmatch(request.user) or len(request.mutations) != 2:
        return False
    deletion, purge = request.mutations
    is_deletion = deletion.delete and not deletion.key.startswith(SYSTEM_PREFIX)
    return is_deletion and purge == state_pb2.Mutation(key=PURGE_KEY, put=b"")


def _exclude_hidden(operations: Iterable[state_pb2.Operation]) -> None:
    for operation in operations:
        kind = operation.WhichOneof("operation")
        if kind in ("write", "read", "scan"):
            request = getattr(operation, kind)
            request.include_hidden = request.include_hidden and _is_for_erasure(request)


async def _without_hidden(
    requests: AsyncIterator[state_pb2.PipelineRequest],
) -> AsyncIterator[state_pb2.PipelineRequest]:
    async for request in requests:
        _exclude_hidden(numbered.operation for numbered in request.operations)
        yield request


def _call_scope(request: Request, context: Context) -> Routing:
    """Build a request's Routing from the gRPC call's deadline and shard hint metadata."""
    hint = ShardHint()
    for name, value in context.invocation_metadata() or ():
        if name == SHARD_METADATA and isinstance(value, str):
            hint = parse_shard_hint(value)
    return request_scope(request, request_deadline_s(context.time_remaining()), hint)


def _response_full() -> Outcome:
    return failed(Overloaded("the batch response is full; retry this operation"))


def _limit_response_size(outcomes: list[Outcome]) -> list[Outcome]:
    """Replace the read results that do not fit in one message with retryable errors."""
    total = 0
    for index, outcome in enumerate(outcomes):
        size = outcome.ByteSize()
        if total + size > EXECUTE_BYTES_MAX and outcome.WhichOneof("outcome") in ("read", "scan"):
            outcomes[index] = outcome = _response_full()
            size = outcome.ByteSize()
        total += size
    return outcomes
