"""Batch concurrent mutating calls to a master, because a gRPC call costs more CPU time than a Raft commit.

Each change keeps its own request id, authorization and result. Nothing waits for a batch to fill: it holds the calls
that one event loop iteration made to the same method with the same timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message_factory import GetMessageClass
from grpc import aio

from coordinator.api.v1 import cluster_pb2, cluster_pb2_grpc
from coordinator.common.model.methods import method_of
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.tls import attribution

BATCH_CALLS_MAX = 64
REQUEST_BYTES_MAX = 4_096
UNBATCHED_CALLS_MAX = 4
"""Concurrent changes that are sent individually, so that a slow one does not delay the others' results."""


@dataclass(slots=True)
class _Call:
    request: bytes
    result: asyncio.Future[cluster_pb2.CallResult] = field(default_factory=asyncio.Future)


class CallBatcher:
    """Batches the calls on one channel."""

    def __init__(self, channel: aio.Channel) -> None:
        self._stub = cluster_pb2_grpc.BatchServiceStub(channel)
        self._in_progress = 0
        self._queued: dict[tuple[str, float], list[_Call]] = {}
        self._sending = BackgroundTasks()

    async def call[Response](
        self, unary: Callable[..., Awaitable[Response]], request: Any, timeout_s: float
    ) -> Response:
        """Return the result of `unary(request)`. Raises AioRpcError or CoordinatorError."""
        method, response_type = _batchable_method(request.DESCRIPTOR)
        options = attribution.call_options()  # A batch has no metadata per call.
        if options or not method or request.ByteSize() > REQUEST_BYTES_MAX:
            return await unary(request, timeout=timeout_s, **options)
        self._in_progress += 1
        try:
            if self._in_progress <= UNBATCHED_CALLS_MAX:
                return await unary(request, timeout=timeout_s)
            result = await self._enqueue(method, request, timeout_s)
        finally:
            self._in_progress -= 1
        if result.HasField("error"):
            raise error_of_detail(result.error)
        response: Response = response_type.FromString(result.response)
        return response

    def _enqueue(self, method: str, request: Any, timeout_s: float) -> Awaitable[cluster_pb2.CallResult]:
        key = (method, round(timeout_s, 2))
        calls = self._queued.get(key)
        if calls is None or len(calls) == BATCH_CALLS_MAX:
            calls = self._queued[key] = []
            self._sending.spawn(self._send(*key, calls))
        calls.append(call := _Call(request.SerializeToString()))
        return call.result

    async def _send(self, method: str, timeout_s: float, calls: list[_Call]) -> None:
        self._queued.pop((method, timeout_s), None)
        calls = [call for call in calls if not call.result.cancelled()]
        try:
            request = cluster_pb2.CallBatchRequest(method=method, requests=[call.request for call in calls])
            response = await self._stub.CallBatch(request, timeout=timeout_s)
            for call, result in zip(calls, response.results, strict=True):
                if not call.result.done():
                    call.result.set_result(result)
        except Exception as error:
            for call in calls:
                if not call.result.done():
                    call.result.set_exception(error)
        finally:
            for call in calls:
                call.result.cancel()  # Only if the channel was closed, which cancels a unary call too.


@cache
def _batchable_method(request: Descriptor) -> tuple[str, Any]:
    """Return the method name and response class for a request type, or ("", None) if it cannot be batched."""
    method = method_of(request)
    if method is None or "request_id" not in request.fields_by_name:
        return "", None
    return f"/{method.containing_service.full_name}/{method.name}", GetMessageClass(method.output_type)
