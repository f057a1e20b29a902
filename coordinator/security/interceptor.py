"""Authorize every call on a gRPC port (see authorization.py).

The TLS handshake has already verified that the CA signed the caller's certificate. The interceptor checks the cluster
name and whether the caller's role may call the method.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import lru_cache
from typing import Any

import grpc
from grpc import aio

from coordinator.runtime.grpc_handlers import Context, Continuation, HandlerCache, RpcFunction
from coordinator.security.authorization import check
from coordinator.security.certificates import Identity
from coordinator.security.tls import SUBJECT_NAMES, caller_identity

IDENTITY_CACHE_SIZE = 1_024


class AuthorizationInterceptor(aio.ServerInterceptor):
    """Rejects unauthorized calls. Install it inside ErrorInterceptor, which converts the errors to statuses."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._wrapped = HandlerCache()

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        return await self._wrapped.get(continuation, handler_call_details, self._single, self._streaming)

    def _single(self, method: str, behaviour: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> Any:
            check(caller_of(context), self._cluster, method)
            return await behaviour(request, context)

        return call

    def _streaming(self, method: str, behaviour: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            check(caller_of(context), self._cluster, method)
            async with aclosing(behaviour(request, context)) as responses:
                async for response in responses:
                    yield response

        return call


def caller_of(context: Context) -> Identity | None:
    """Return the caller's identity, or None on a plaintext port or if its certificate has none."""
    return _identity(tuple(context.auth_context().get(SUBJECT_NAMES, ())))


@lru_cache(IDENTITY_CACHE_SIZE)
def _identity(names: tuple[bytes, ...]) -> Identity | None:
    return caller_identity({SUBJECT_NAMES: names})
