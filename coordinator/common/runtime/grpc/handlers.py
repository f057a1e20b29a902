"""Helpers for interceptors that wrap any of gRPC's four kinds of handler."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias, cast

import grpc
from grpc import aio

# Quoted because RpcMethodHandler is only generic in the type stubs.
Continuation: TypeAlias = "Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]]"
Context = aio.ServicerContext[Any, Any]
RpcFunction = Any
"""An RPC implementation: an async generator, or a coroutine that returns or writes its response."""


def method_name(details: grpc.HandlerCallDetails) -> str:
    """Return the full method name, "/package.Service/Method"."""
    method: str | bytes = details.method
    return method.decode("ascii", "replace") if isinstance(method, bytes) else method


def wrap_handler(
    handler: grpc.RpcMethodHandler[Any, Any],
    single: Callable[[RpcFunction], RpcFunction],
    streaming: Callable[[RpcFunction], RpcFunction],
    deserializer: Any = None,
) -> grpc.RpcMethodHandler[Any, Any]:
    """Wrap a handler with `streaming` if it is an async generator, otherwise with `single`.

    If given, `deserializer` replaces the handler's request deserializer.
    """
    function: Any
    make: Any
    match handler.request_streaming, handler.response_streaming:
        case False, False:
            function, make = handler.unary_unary, grpc.unary_unary_rpc_method_handler
        case False, True:
            function, make = handler.unary_stream, grpc.unary_stream_rpc_method_handler
        case True, False:
            function, make = handler.stream_unary, grpc.stream_unary_rpc_method_handler
        case _:
            function, make = handler.stream_stream, grpc.stream_stream_rpc_method_handler
    wrap = streaming if inspect.isasyncgenfunction(function) else single
    wrapped: grpc.RpcMethodHandler[Any, Any] = make(
        wrap(function),
        request_deserializer=deserializer or handler.request_deserializer,
        response_serializer=handler.response_serializer,
    )
    return wrapped


class HandlerCache:
    """Caches an interceptor's wrapped handler for each method.

    The handler is reused across calls, so it must inspect a call when it runs, not when it is wrapped.
    """

    def __init__(self) -> None:
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}

    async def get(
        self,
        continuation: Continuation,
        details: grpc.HandlerCallDetails,
        single: Callable[[str, RpcFunction], RpcFunction],
        streaming: Callable[[str, RpcFunction], RpcFunction],
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the wrapped handler for the call's method, or None if the method is unknown."""
        method = method_name(details)
        wrapped = self._handlers.get(method)
        if wrapped is None:
            handler = await continuation(details)
            if handler is None:  # grpc answers UNIMPLEMENTED.
                return None
            wrapped = wrap_handler(handler, lambda rpc: single(method, rpc), lambda rpc: streaming(method, rpc))
            self._handlers[method] = wrapped
        return wrapped


def generic_handlers_only(server: aio.Server | None, added: list[grpc.GenericRpcHandler] | None = None) -> aio.Server:
    """Return a proxy that makes the generated `add_..._to_server` functions add only generic handlers.

    They normally also add a "registered" handler per method. On every call, grpc then adds and removes a callback on
    one future per registered method (grpcio 1.85, `AioServer._server_main_loop`). With 30 methods, that was 6% of the
    cost of a commit. The handlers are also appended to `added`, and without a server only to that.
    """
    return cast("aio.Server", _GenericHandlersOnly(server, [] if added is None else added))


class _GenericHandlersOnly:
    def __init__(self, server: aio.Server | None, added: list[grpc.GenericRpcHandler]) -> None:
        self._server = server
        self._added = added

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        if self._server:
            self._server.add_generic_rpc_handlers(handlers)
        self._added += handlers

    def add_registered_method_handlers(self, service: str, handlers: object) -> None:
        """Do nothing: the generic handlers already serve every method."""


def placeholder(servicer: type) -> Any:
    """Return an empty service of a generated class, so that authorization can tell a caller why it is not served."""
    return servicer()
