"""Refuse the daemons and clients of a checkout from before 0.1.0.

Their messages have other field numbers, which protobuf would misread without an error. They also have another protobuf
package, so none of their calls reaches a handler. This module only tells them why. The refusal uses `ErrorDetail` and
`Farewell`, whose numbers both sides share.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc

from coordinator.api.v1 import session_pb2
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.grpc.handlers import Context

METHOD_PREFIX = "/coordinator.api.v1."
_OPEN_SESSION = f"{METHOD_PREFIX}SessionService/Open"
REASON = (
    "the caller runs code from before version 0.1.0, which cannot work with this cluster; with the old code and its "
    "own cluster, let waiting tasks finish and export the users, then import them here with the new code"
)

Abort = Callable[[Context, CoordinatorError], Awaitable[None]]


def refusal(method: str, abort: Abort) -> grpc.RpcMethodHandler[Any, Any]:
    """Return a handler that refuses a call of any kind, without reading its request."""

    async def dismiss(requests: object, context: Context) -> AsyncIterator[bytes]:
        # A worker reconnects after any error. Only a final farewell makes it exit.
        farewell = session_pb2.Farewell(reason=REASON, final=True)
        yield session_pb2.OpenResponse(farewell=farewell).SerializeToString()

    async def refuse(requests: object, context: Context) -> None:
        await abort(context, InvalidRequest(REASON))

    behaviour: Any = dismiss if method == _OPEN_SESSION else refuse
    return grpc.stream_stream_rpc_method_handler(behaviour)
