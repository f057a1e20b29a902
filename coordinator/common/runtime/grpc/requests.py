"""Reject malformed requests as client errors.

By default gRPC logs a traceback for each one, and in the middle of a stream it looks like a server bug.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.grpc.handlers import Context, RpcFunction, wrap_handler


def reject_malformed(handler: grpc.RpcMethodHandler[Any, Any], method: str) -> grpc.RpcMethodHandler[Any, Any]:
    """Wrap a handler so that a request that cannot be decoded raises InvalidRequest."""

    async def checked_stream(requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            if isinstance(request, _Malformed):
                request.reject(method)
            yield request

    def checked(request: Any) -> Any:
        if handler.request_streaming:
            return checked_stream(request)
        if isinstance(request, _Malformed):
            request.reject(method)
        return request

    def single(function: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> Any:
            return await function(checked(request), context)

        return call

    def streaming(function: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            async with aclosing(function(checked(request), context)) as responses:
                async for response in responses:
                    yield response

        return call

    return wrap_handler(handler, single, streaming, _safe_deserializer(handler.request_deserializer))


@dataclass(frozen=True, slots=True)
class _Malformed:
    """Placeholder for a request that could not be decoded."""

    size: int

    def reject(self, method: str) -> NoReturn:
        raise InvalidRequest(f"malformed {self.size}-byte request for {method}; check the client version")


def _safe_deserializer(deserialize: Any) -> Any:
    if deserialize is None:
        return None

    def read(data: bytes) -> Any:
        try:
            return deserialize(data)
        except DecodeError:
            return _Malformed(len(data))

    return read
