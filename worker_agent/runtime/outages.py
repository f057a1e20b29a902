"""Decide whether the error that ends an attempt is an outage, or another failure of a model provider.

Only the error itself counts, with its causes and the members of a group. A provider's error that was merely being
handled when another was raised does not. An HTTP error is a provider's if its request was a model call, or if a model
library has raised it: a tool's 503 is not an outage, and its 404 does not fail the task at once.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

from coordinator.common.model.errors import Forbidden, InvalidRequest
from worker_agent.errors import Outage, PermanentError, RetryAfter, Throttled
from worker_agent.runtime.llm import requests_adapter
from worker_agent.runtime.llm.errors import ModelError, ModelRefusal, event_error, status_error, transport_error
from worker_agent.runtime.llm.recognition import billed_api, environment_keys, keys_of, meterable
from worker_agent.runtime.replay.failures import is_replayed

_LIBRARIES = re.compile(r"(?:openai|anthropic|google\.genai|litellm|pydantic_ai|agents)(?:\.|$)")
_TRANSPORT_CLASSES = {"APIConnectionError", "TransportError", "ConnectionError", "Timeout", "ChunkedEncodingError"}
_FAILED_RESPONSE = re.compile(r"Responses stream .*\bcode='?(?:server_error|server_is_overloaded|rate_limit_exceeded)")
"""The OpenAI Agents SDK keeps only the text of such an event."""
_SECRET_CHARS_MIN = 16


def find_outage(error: BaseException) -> Outage | None:
    """Return the outage that an error stands for, if any."""
    return found if isinstance(found := classify(error), Outage) else None


def classify(error: BaseException | None, seen: tuple[BaseException, ...] = ()) -> Outage | ModelError | None:
    """Return the outage or the provider's failure that an error stands for, if any."""
    if error is None or error in seen or is_replayed(error):
        return None
    if isinstance(error, Outage | ModelError):
        return error
    if isinstance(error, PermanentError | InvalidRequest | Forbidden | RetryAfter | Throttled):
        return None  # The handler has decided.
    seen = (*seen, error)
    if isinstance(error, BaseExceptionGroup):
        members = [classify(each, seen) for each in error.exceptions]
        is_refused = all(isinstance(each, ModelRefusal) for each in members)
        return next((each for each in members if is_refused or isinstance(each, Outage)), None)
    request = _attribute(error, "request") or _attribute(_attribute(error, "response"), "request")
    with suppress(Exception):  # Any exception may have attributes of these names.
        request = requests_adapter.Request(request) if request and isinstance(request.url, str) else request
        if _is_model_call(request) and (own := _read(error, request)):
            return own
    # Wrappers such as LiteLLM's copy the status, and raise without `from`.
    is_wrapper = isinstance(_attribute(error, "status_code"), int)
    if found := classify(error.__cause__ or (error.__context__ if is_wrapper else None), seen):
        return found
    with suppress(Exception):
        if any(_LIBRARIES.match(kind.__module__) for kind in type(error).__mro__):
            return _read(error, request)
    return None


def _is_model_call(request: Any) -> bool:
    return bool(request and request.method == "POST") and bool(
        meterable(request) or billed_api(request.url.host, request.url.path)
    )


def _read(error: BaseException, request: Any) -> ModelError | None:
    """Translate a provider's error."""
    host, response = request.url.host if request else "", _attribute(error, "response")
    keys = {*(keys_of(request) if request else ()), *(key for key in environment_keys() if key[_SECRET_CHARS_MIN:])}
    classes, body = {kind.__name__ for kind in type(error).__mro__}, _attribute(error, "body")
    if classes & _TRANSPORT_CLASSES:
        return transport_error(host, error)
    status = _attribute(error, "status_code") or _attribute(response, "status_code") or _attribute(response, "status")
    if isinstance(status, int) and status >= 300:
        headers = _attribute(response, "headers") or _attribute(error, "headers") or {}
        text = _attribute(response, "text")
        return status_error(host, status, headers, text if text and isinstance(text, str) else str(body or error), keys)
    is_event = bool(body) and "APIError" in classes and "APIResponseValidationError" not in classes
    return event_error(host, body or error, keys) if is_event or _FAILED_RESPONSE.match(str(error)) else None


def _attribute(value: object, name: str) -> Any:
    with suppress(Exception):  # Those of httpx raise if they are unset.
        return getattr(value, name)
    return None
