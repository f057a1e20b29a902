"""Convert exceptions to gRPC statuses.

A CoordinatorError ends the call with the status of its class and an ErrorDetail in the trailing metadata, from which
the client rebuilds the exception. Any other exception is a bug. Its message may contain a secret, so the caller only
receives INTERNAL and an id that identifies the traceback in the log.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from types import TracebackType
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    NotLeader,
    NotPrimary,
    Overloaded,
    QueueFull,
    QuotaExceeded,
    Refused,
    TooBusy,
    VersionConflict,
)
from coordinator.common.runtime.grpc.handlers import Context, Continuation, HandlerCache, method_name
from coordinator.common.runtime.grpc.requests import reject_malformed

ERROR_METADATA = "coordinator-error-bin"
"""Name of the trailing metadata that carries an ErrorDetail."""
MESSAGE_BYTES_MAX = 4_500
STATUS_BYTES_MAX = 1_000
"""A client takes over 8 KiB of metadata for an overloaded server, and retries. Escaping can triple the status text."""

_log = logging.getLogger(__name__)

Observer = Callable[[str, str, float], None]
"""Called when a call ends: method ("/package.Service/Method"), name of the status, duration in seconds."""


def error_status(error: CoordinatorError) -> grpc.StatusCode:
    """Return the gRPC status for an error."""
    name = error.grpc_status
    return grpc.StatusCode[name]


def encode_error(error: CoordinatorError) -> cluster_pb2.ErrorDetail:
    """Encode an error for the trailing metadata."""
    detail = cluster_pb2.ErrorDetail(code=type(error).__name__, message=str(error), definite=error.DEFINITE)
    detail.status = error_status(error).name
    match error:
        case NotLeader():
            detail.leader_id = error.leader_id
            detail.leader_address = error.leader_address
        case NotPrimary():
            detail.primary_id = error.primary_id
            detail.primary_address = error.primary_address
            detail.shard_id = error.shard_id
        case Overloaded() | QuotaExceeded():
            detail.retry_after_ms = round(error.retry_after_s * 1_000)
        case Refused():
            detail.is_busy = error.is_busy
        case VersionConflict():
            detail.key = error.key
            detail.found_version = error.found_version
        case _:
            pass
    detail.is_user_limit = isinstance(error, QueueFull | QuotaExceeded | TooBusy) and error.is_user_limit
    return detail


def log_internal_error(error: BaseException, where: str) -> CoordinatorError:
    """Log an unexpected exception under a random id, and return an error that reveals only that id."""
    error_id = secrets.token_hex(4)
    _log.error("internal error %s in %s", error_id, where, exc_info=error)
    return CoordinatorError(f"internal error {error_id}; search the server's log for this id")


async def abort(context: Context, error: CoordinatorError) -> None:
    """End the call with the status and detail of `error`. Always raises `grpc.aio.AbortError` or CancelledError."""
    detail = encode_error(error)
    detail.message = _shortened(detail.message, MESSAGE_BYTES_MAX)
    trailing = ((ERROR_METADATA, detail.SerializeToString()),)
    try:
        await context.abort(error_status(error), _shortened(str(error), STATUS_BYTES_MAX), trailing)
    except aio.InternalError:
        # The call has already expired or been cancelled. gRPC would log any other exception with a traceback.
        raise asyncio.CancelledError from None


def _shortened(text: str, bytes_max: int) -> str:
    encoded = text.encode()
    if len(encoded) <= bytes_max:
        return text
    return f"{encoded[:bytes_max].decode(errors='ignore')}... ({len(encoded) - bytes_max} more bytes)"


class ErrorInterceptor(aio.ServerInterceptor):
    """Converts handler exceptions to statuses and reports each call's outcome to `observe`."""

    def __init__(self, observe: Observer | None = None) -> None:
        self._observe = observe
        self._wrapped = HandlerCache()

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        async def checked_handler(details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
            handler = await continuation(details)
            return reject_malformed(handler, method_name(details)) if handler is not None else None

        return await self._wrapped.get(checked_handler, handler_call_details, self._single, self._streaming)

    def _single(self, method: str, function: Any) -> Any:
        async def call(request: Any, context: Context) -> Any:
            async with _Outcome(method, context, self._observe):
                return await function(request, context)

        return call

    def _streaming(self, method: str, function: Any) -> Any:
        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            # Close the generator as soon as the caller disconnects, so that the end of a session is noticed.
            async with _Outcome(method, context, self._observe), aclosing(function(request, context)) as responses:
                async for response in responses:
                    yield response

        return call


class _Outcome:
    """Context manager that converts and records the outcome of one call."""

    def __init__(self, method: str, context: Context, observe: Observer | None) -> None:
        self._method = method
        self._context = context
        self._observe = observe
        self._started_s = time.perf_counter()

    async def __aenter__(self) -> None:
        self._started_s = time.perf_counter()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            self._count("OK")
        elif isinstance(error, CoordinatorError):
            self._count(error_status(error).name)
            await abort(self._context, error)
        elif isinstance(error, aio.AbortError):
            code = self._context.code()
            self._count(code.name if isinstance(code, grpc.StatusCode) else "UNKNOWN")
        elif isinstance(error, Exception):
            self._count("INTERNAL")
            await abort(self._context, log_internal_error(error, self._method))
        else:  # The caller disconnected, or the server is stopping.
            self._count("CANCELLED")

    def _count(self, status: str) -> None:
        if self._observe is not None:
            self._observe(self._method, status, time.perf_counter() - self._started_s)
