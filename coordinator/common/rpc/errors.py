"""Convert gRPC failures to the exceptions in `coordinator.common.model.errors`.

Servers describe a failure in an ErrorDetail (trailing metadata `coordinator-error-bin`). A failure without one comes
from the transport and is classified by its status. A request that may have been applied never gets a definite error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
from google.protobuf.message import DecodeError

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model import errors
from coordinator.common.model.errors import (
    OTHER_VERSION_ADVICE,
    CoordinatorError,
    IndefiniteError,
    InvalidRequest,
    NotLeader,
    NotPrimary,
    Refused,
    VersionConflict,
)

ERROR_METADATA = "coordinator-error-bin"

_BY_NAME: dict[str, type[CoordinatorError]] = {
    kind.__name__: kind
    for kind in (
        errors.InvalidRequest,
        errors.UnknownTask,
        errors.InvalidArguments,
        errors.IdempotencyKeyReused,
        errors.PayloadTooLarge,
        errors.TaskNotFound,
        errors.InvalidSchedule,
        errors.TooManySchedules,
        errors.TaskFinished,
        errors.WouldMissDeadline,
        errors.TooManySignals,
        errors.QuotaTooSmall,
        errors.WaitCycle,
        errors.UserErased,
        errors.QuotaExceeded,
        errors.BackendUnavailable,
        errors.TaskError,
        errors.TaskFailed,
        errors.TaskCancelled,
        errors.TaskExpired,
        errors.Unauthenticated,
        errors.Forbidden,
        errors.GrantExpired,
        errors.UserSuspended,
        errors.NoLeader,
        errors.TooFewReplicas,
        errors.Expired,
        errors.Unreachable,
        errors.WorkerUnreachable,
        errors.OutcomeUnknown,
        errors.TimedOut,
        errors.CorruptData,
        errors.DefiniteError,
        errors.IndefiniteError,
    )
}
# Treat a full disk like a full queue: a retry may succeed later or on another worker.
_BY_NAME["StoreFull"] = errors.Overloaded
_NEVER_CONNECTED = "failed to connect to all addresses"
"""gRPC's message when it had no connection, which means that nothing was sent."""
_WRITE_FAILED = "Internal error from Core"
"""gRPC's message when a write finds the stream broken before its status has arrived."""
_TOO_LARGE = "larger than max"
"""gRPC's message when a request or response exceeds the size limit."""
_OUT_OF_RANGE = "Value out of range: "
"""The prefix of protobuf's message when a number does not fit its field."""
_REASON_BY_STATUS = {status: reason for reason, status in Refused.STATUS_BY_REASON.items()}


def client_closed() -> IndefiniteError:
    """Return the error of a call whose client was closed while it waited."""
    error = IndefiniteError("the client was closed before the response arrived")
    error.is_client_closed = True
    return error


@contextmanager
def translate_rpc_errors(address: str) -> Iterator[None]:
    """Convert gRPC errors from a call to `address` to CoordinatorError.

    This includes the CancelledError that gRPC raises for a closed channel when the caller's task was not cancelled.
    """
    try:
        yield
    except grpc.aio.AioRpcError as failure:
        raise error_of(failure, address) from None
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise client_closed() from None


def error_of(failure: grpc.aio.AioRpcError, address: str) -> CoordinatorError:
    """Return the exception for a failed call to `address`."""
    detail = detail_of(failure)
    status = failure.code()
    if detail is None:
        return _error_of_status(status, failure.details() or "", address)
    return error_of_detail(detail, status.name)


def error_of_detail(detail: cluster_pb2.ErrorDetail, status: str = "") -> CoordinatorError:
    """Return the exception for an ErrorDetail. `status` is a gRPC status name and defaults to the detail's."""
    status = status or detail.status
    if detail.code == "NotLeader":
        return NotLeader(detail.message, detail.leader_id, detail.leader_address)
    if detail.code == "NotPrimary":
        return NotPrimary(detail.message, detail.primary_id, detail.primary_address, detail.shard_id)
    if detail.code == "Overloaded":
        return errors.Overloaded(detail.message, detail.retry_after_ms / 1_000)
    if detail.code == "TooBusy":
        return errors.TooBusy(detail.message, detail.retry_after_ms / 1_000, is_user_limit=detail.is_user_limit)
    if detail.code == "QuotaExceeded":
        return errors.QuotaExceeded(detail.message, detail.retry_after_ms / 1_000, is_user_limit=detail.is_user_limit)
    if detail.code == "QueueFull":
        return errors.QueueFull(detail.message, is_user_limit=detail.is_user_limit)
    if detail.code == "VersionConflict":
        return VersionConflict(detail.message, detail.key, detail.found_version)
    if detail.code == "Refused" and status in _REASON_BY_STATUS:
        return Refused(_REASON_BY_STATUS[status], detail.message, is_busy=detail.is_busy)
    if detail.code == "ConfigError":
        return errors.ConfigError(detail.message.splitlines())
    kind = _BY_NAME.get(detail.code)
    if kind is None:  # An error type from a newer server. Its `definite` flag still applies.
        kind = errors.DefiniteError if detail.definite else CoordinatorError
    return kind(detail.message)


def detail_of(failure: grpc.aio.AioRpcError) -> cluster_pb2.ErrorDetail | None:
    """Return the server's ErrorDetail, or None if it is missing or malformed."""
    for name, value in failure.trailing_metadata() or ():
        if name == ERROR_METADATA and isinstance(value, bytes):
            try:
                return cluster_pb2.ErrorDetail.FromString(value)
            except DecodeError:
                return None
    return None


def _error_of_status(status: grpc.StatusCode, details: str, address: str) -> CoordinatorError:
    suffix = f" ({details})" if details else ""
    match status:
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return errors.TimedOut(f"{address} did not answer within the deadline")
        case grpc.StatusCode.UNIMPLEMENTED:
            return errors.InvalidRequest(f"{address} does not implement this RPC{suffix}; {OTHER_VERSION_ADVICE}")
        case grpc.StatusCode.INVALID_ARGUMENT | grpc.StatusCode.OUT_OF_RANGE:
            return errors.InvalidRequest(f"{address} refused the request{suffix}")
        case grpc.StatusCode.RESOURCE_EXHAUSTED if _TOO_LARGE in details:
            # A retry would fail the same way. The error is definite: responses to writes are small, so the oversized
            # message was a request or the response to a read.
            return errors.InvalidRequest(f"{address}: a message is too large{suffix}; ask or send less at once")
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return errors.Overloaded(f"{address} is overloaded{suffix}")
        case grpc.StatusCode.UNAVAILABLE if _NEVER_CONNECTED in details:
            return errors.Unreachable(f"cannot connect to {address}")
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.CANCELLED:
            return errors.OutcomeUnknown(f"the connection to {address} ended before the answer{suffix}")
        case grpc.StatusCode.INTERNAL if _WRITE_FAILED in details:
            return errors.OutcomeUnknown(f"the connection to {address} ended during a request")
        case _:
            return errors.IndefiniteError(f"{address} failed with {status.name}{suffix}")


def refusal_of(error: ValueError) -> InvalidRequest | None:
    """Convert a protobuf encoding error to InvalidRequest. Return None for any other ValueError."""
    if isinstance(error, UnicodeEncodeError) and error.reason == "surrogates not allowed":
        return InvalidRequest(f"{error.object!r} is not valid Unicode; use text that encodes as UTF-8")
    if str(error).startswith(_OUT_OF_RANGE):
        return InvalidRequest(f"{str(error).removeprefix(_OUT_OF_RANGE)} is out of range; use a smaller whole number")
    return None
