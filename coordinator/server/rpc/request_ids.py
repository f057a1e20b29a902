"""Identify each request that has a request id, so that no service needs to.

Commands cannot be compared instead: those of a retry differ, because services add times, epochs and plans.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1.command_pb2 import RequestIdentity
from coordinator.common.model.errors import reused_request_id
from coordinator.common.rpc.fingerprints import request_fingerprint
from coordinator.common.runtime.grpc.handlers import Context, Continuation, HandlerCache, RpcFunction
from coordinator.core.machine.state import State

current_request = ContextVar[RequestIdentity | None]("current_request", default=None)
"""The request that is being served, if it has an id. It becomes the origin of its commands."""


class RequestIdInterceptor(aio.ServerInterceptor):
    """Sets `current_request`, and refuses an id that this master knows from a different request."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._handlers = HandlerCache()

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        return await self._handlers.get(continuation, handler_call_details, self._identify, lambda _, stream: stream)

    def _identify(self, method: str, function: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> Any:
            if not getattr(request, "request_id", ""):
                return await function(request, context)
            identity = RequestIdentity(request_id=request.request_id, fingerprint=request_fingerprint(request))
            token = current_request.set(identity)
            try:
                refuse_reused_id(self._state())
                return await function(request, context)
            finally:
                current_request.reset(token)

        return call


def refuse_reused_id(state: State) -> None:
    """Raise Refused if a different request has used the current one's id.

    The state machine checks that too, but a service may answer without a command.
    """
    request = current_request.get()
    first_use = state.results.get(request.request_id) if request else None
    if request and first_use and first_use.conflicts_with(request):
        raise reused_request_id(request.request_id)
