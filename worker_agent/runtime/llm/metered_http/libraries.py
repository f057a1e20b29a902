"""Make the responses and errors of whichever HTTP library a request comes from: httpx, httpx2 or requests."""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

from worker_agent.runtime.llm.metered_http import requests_adapter


def library_of(value: object) -> Any:
    """Return httpx or httpx2, for one of its requests or responses."""
    library_class = type(value).__mro__[-2]  # The value's own class may be a subclass from another package.
    package = library_class.__module__.partition(".")[0]
    return sys.modules[package]


def make_response(request: Any, *, status: int, content_type: str, body: bytes) -> Any:
    """Return a response that no server has sent."""
    headers = {"content-type": content_type}
    if isinstance(request, requests_adapter.Request):
        return request.respond(status, headers, body)
    response = library_of(request).Response(status, headers=headers, content=body, request=request)
    response.elapsed = timedelta()
    return response


def connection_error(request: Any, cause: Exception) -> Exception:
    """Return the error that the library raises if a connection breaks, so that clients handle it as usual."""
    error: Exception
    if isinstance(request, requests_adapter.Request):
        error = request.connection_error(str(cause))
    else:
        error = library_of(request).RemoteProtocolError(str(cause), request=request)
    error.__cause__ = cause
    return error
