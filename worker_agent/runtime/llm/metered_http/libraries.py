"""Make the responses and errors of whichever HTTP library a request comes from: httpx, httpx2 or requests."""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

from worker_agent.runtime.llm.metered_http import requests_adapter

_BODY_HEADERS = ("content-length", "content-encoding", "transfer-encoding")


def library_of(value: object) -> Any:
    """Return httpx or httpx2, for one of its requests or responses."""
    library_class = type(value).__mro__[-2]  # The value's own class may be a subclass from another package.
    package = library_class.__module__.partition(".")[0]
    return sys.modules[package]


def make_response(request: Any, *, status: int, content_type: str, body: bytes) -> Any:
    """Build a synthetic response to `request`, of the type that the request's HTTP library uses."""
    headers = {"content-type": content_type}
    if isinstance(request, requests_adapter.Request):
        return request.respond(status, headers, body)
    response = library_of(request).Response(status, headers=headers, content=body, request=request)
    response.elapsed = timedelta()
    return response


def with_body(request: Any, body: bytes) -> Any:
    """Return a copy of a request with another body."""
    if isinstance(request, requests_adapter.Request):
        return request.with_body(body)
    headers = without_body_headers(request.headers)
    library = library_of(request)
    return library.Request(request.method, request.url, headers=headers, content=body, extensions=request.extensions)


def without_body_headers(headers: Any) -> Any:
    """Return a copy of any library's headers, without those that would be wrong for another body."""
    kept = headers.copy()
    for name in _BODY_HEADERS:
        kept.pop(name, None)
    return kept


def connection_error(request: Any, cause: Exception) -> Exception:
    """Return the error that the library raises if a connection breaks, so that clients handle it as usual."""
    error: Exception
    if isinstance(request, requests_adapter.Request):
        error = request.connection_error(str(cause))
    else:
        error = library_of(request).RemoteProtocolError(str(cause), request=request)
    error.__cause__ = cause
    return error
