"""Encode results, errors and server-sent events."""

from __future__ import annotations

import asyncio
import math

from aiohttp import web
from aiohttp.typedefs import Handler
from grpc import StatusCode

from coordinator.api.v1.task_pb2 import TaskOutput
from coordinator.common.model.errors import CoordinatorError, Overloaded, PayloadTooLarge, QuotaExceeded, TooBusy
from coordinator.common.runtime.grpc.errors import error_status, log_internal_error
from coordinator.fleet.tasks.edge.model import BUSY_HEADER
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.load.unserved import Unserved

UNSERVED = web.AppKey("unserved", Unserved)
_HTTP_STATUS = {
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.NOT_FOUND: 404,
    StatusCode.FAILED_PRECONDITION: 409,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.DEADLINE_EXCEEDED: 504,
    StatusCode.UNKNOWN: 504,
}
_ERROR_HEADERS = {401: {"WWW-Authenticate": "Bearer"}, 429: {"Retry-After": "1"}, 503: {"Retry-After": "1"}}


def json_response(body: object, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Build a JSON response."""
    return web.json_response(text=schema.encode(body) + "\n", status=status, headers=headers)


def encode_event(kind: str, data: str, event_id: str = "") -> bytes:
    """Encode a server-sent event with JSON data. Line breaks in JSON are only whitespace, so they are dropped."""
    id_line = f"id: {event_id}\n" if event_id else ""
    data = data.replace("\r", "").replace("\n", "")
    return f"event: {kind}\n{id_line}data: {data}\n\n".encode()


def encode_output(output: TaskOutput) -> bytes:
    """Encode an emitted value as an `output` event, or a retraction as a `retract` event with the ids to discard."""
    event_id = _event_id(output.stage, output.index, output.attempt)
    if not output.retracted:
        return encode_event("output", output.value, event_id)
    ids = [_event_id(output.stage, *each) for each in zip(output.retracted, output.retracted_attempts, strict=True)]
    return encode_event("retract", schema.encode({"ids": ids}), event_id)


def _event_id(stage: int, index: int, attempt: int) -> str:
    return f"{stage}.{index}" if attempt == 1 else f"{stage}.{index}.{attempt}"


def describe_error(error: Exception) -> tuple[int, schema.Error]:
    """Return the HTTP status and body for an error. An unexpected one is logged, and its details are withheld."""
    if not isinstance(error, CoordinatorError):
        error = log_internal_error(error, "the HTTP gateway")
    status = 413 if isinstance(error, PayloadTooLarge) else _HTTP_STATUS.get(error_status(error), 500)
    return status, schema.Error(type(error).__name__, str(error), error.DEFINITE)


def error_headers(error: Exception, status: int) -> dict[str, str]:
    """Return the headers that go with an error."""
    if isinstance(error, TooBusy):
        return {"Retry-After": str(math.ceil(error.retry_after_s)), BUSY_HEADER: "true"}
    if isinstance(error, QuotaExceeded):
        return {"Retry-After": str(math.ceil(error.retry_after_s))}
    return _ERROR_HEADERS.get(status, {})


def count_if_unserved(request: web.Request, status: int, started_s: float) -> None:
    """Count a request against the cluster's availability if its error says that the cluster is at fault."""
    if status in (503, 504):
        request.app[UNSERVED].note(started_s)


@web.middleware
async def report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn exceptions into JSON errors."""
    started_s = asyncio.get_running_loop().time()
    try:
        return await handler(request)
    except web.HTTPClientError as error:
        message = f"{request.method} {request.path[:100]}: {error.reason.lower()}; see /v1/openapi.json"
        allow = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else None
        return json_response(schema.Error("InvalidRequest", message, True), error.status, allow)
    except ConnectionError:
        raise  # The caller is gone.
    except Exception as error:
        if type(error) is Overloaded and request.method == "POST":
            error.DEFINITE = False  # The port refuses a request unread, so it may be the repeat of an accepted one.
        status, body = describe_error(error)
        count_if_unserved(request, status, started_s)
        return json_response(body, status, error_headers(error, status))
