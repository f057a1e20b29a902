"""Serve batches of calls (common/rpc/call_batcher.py).

Invariant: each call in a batch passes the same authorization and admission interceptors as an individual call.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2, cluster_pb2_grpc
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.rpc.call_batcher import BATCH_CALLS_MAX, REQUEST_BYTES_MAX
from coordinator.common.runtime.grpc.errors import Observer, encode_error, log_internal_error
from coordinator.common.runtime.grpc.handlers import Continuation
from coordinator.common.runtime.grpc.requests import reject_malformed
from coordinator.core.serving import Call
from coordinator.server.rpc.context import MasterContext


@dataclass(frozen=True, slots=True)
class _CallDetails:
    method: str


class BatchServicer(cluster_pb2_grpc.BatchServiceServicer):
    """Serves `BatchService`. `guards` are the server's interceptors inside ErrorInterceptor, outermost first."""

    def __init__(self, master: MasterContext, guards: Sequence[aio.ServerInterceptor], observe: Observer) -> None:
        self._master = master
        self._guards = guards
        self._observe = observe
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self.services: list[grpc.GenericRpcHandler] = []
        """The services whose methods can be batched."""

    async def CallBatch(self, request: cluster_pb2.CallBatchRequest, context: Call) -> cluster_pb2.CallBatchResponse:
        """Run the calls concurrently, and commit their commands together."""
        if len(request.requests) > BATCH_CALLS_MAX or any(len(each) > REQUEST_BYTES_MAX for each in request.requests):
            raise InvalidRequest(
                f"the batch is too large; send at most {BATCH_CALLS_MAX} requests of {REQUEST_BYTES_MAX} bytes"
            )
        method = request.method
        if method not in self._handlers:
            self._handlers[method] = await self._guarded_handler(method)
        with self._master.grouping_commands(context):
            results = await asyncio.gather(*(self._call(method, each, context) for each in request.requests))
        return cluster_pb2.CallBatchResponse(results=results)

    async def _guarded_handler(self, method: str) -> grpc.RpcMethodHandler[Any, Any]:
        async def find(details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
            return next(filter(None, (service.service(details) for service in self.services)), None)

        chain: Continuation = find
        for guard in reversed(self._guards):
            chain = partial(guard.intercept_service, chain)
        handler: Any = await chain(cast(grpc.HandlerCallDetails, _CallDetails(method)))
        if (
            handler is None
            or handler.unary_unary is None
            or not hasattr(handler.request_deserializer(b""), "request_id")
        ):
            raise InvalidRequest(f"{method[:200]!r} cannot be batched; name a method whose request has a request_id")
        return reject_malformed(handler, method)

    async def _call(self, method: str, request: bytes, context: Call) -> cluster_pb2.CallResult:
        handler: Any = self._handlers[method]
        started_s = time.perf_counter()
        try:
            response = await handler.unary_unary(handler.request_deserializer(request), context)
            result = cluster_pb2.CallResult(response=response.SerializeToString())
        except Exception as error:
            public = error if isinstance(error, CoordinatorError) else log_internal_error(error, method)
            result = cluster_pb2.CallResult(error=encode_error(public))
        self._observe(method, result.error.status or "OK", time.perf_counter() - started_s)
        return result
