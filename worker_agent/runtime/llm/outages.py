"""Classify the error that ends an attempt or a step's try: permanent, an outage, a delay, or an ordinary failure.

Everything that acts on the kind of an app's exception asks `deciding_error`, or a function that is built on it.

Only the error itself counts, with its causes and the members of a group, such as that of `asyncio.TaskGroup`. A
provider's error that was merely being handled when another was raised does not.

An error is a provider's only if it carries a request that the meter takes for a model call. Who raised it does not
matter, nor does its text: a tool's 503 is not an outage, and its 404 does not fail the task at once. Where a client
would raise without the request, metered_http/exchange.py makes the request itself fail.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeAlias

from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest
from coordinator.common.rpc.retry import may_retry
from worker_agent.common.model_errors import (
    ModelError,
    ModelOutage,
    ModelRefusal,
    StepOutage,
    transport_error,
)
from worker_agent.errors import Outage, PermanentError, RetryAfter, Throttled, user_facing
from worker_agent.runtime.llm.metered_http import requests_adapter
from worker_agent.runtime.llm.provider_errors import event_error, status_error
from worker_agent.runtime.llm.recognition import billed_api, environment_secrets, keys_of, meterable
from worker_agent.runtime.replay.entries.failures import is_replayed, original_of, restarts_step

TO_RESIDENT = "fleet_resident"
"""The httpx extension that marks a request to a resident program, which may speak a provider's protocol."""
_TRANSPORT_CLASSES = {"APIConnectionError", "TransportError", "ConnectionError", "Timeout", "ChunkedEncodingError"}

DELAY_S_MAX = 1e9
"""The cap on a retry delay that an exception asks for. It exceeds any that the owner accepts, but cannot overflow."""
_PERMANENT = (PermanentError, InvalidRequest, Forbidden)

Meaning: TypeAlias = Outage | ModelError | None


def deciding_error(error: BaseException) -> BaseException:
    """Return the exception whose class decides what follows an error.

    That is a provider's failure that the error stands for, or the weightiest member of a group, or else the error.
    """
    return _decide(error, seen=())


def is_permanent(error: BaseException) -> bool:
    """Return whether an error forbids another try."""
    return isinstance(deciding_error(error), _PERMANENT)


def requested_delay_s(error: BaseException) -> float:
    """Return the delay that an error asks for, or 0."""
    return _own_delay_s(deciding_error(error))


def find_outage(error: BaseException) -> Outage | None:
    """Return the outage that an error stands for, if any, whether or not a retry would use an attempt.

    A handler that catches a model client's errors should raise such a one again, so that its task waits.

    Args:
        error: Any exception, such as that of a provider's client or a framework.
    """
    meaning = classify(error)
    if isinstance(meaning, StepOutage):
        return meaning.outage
    return meaning if isinstance(meaning, Outage) else None


def is_transient(error: BaseException) -> bool:
    """Return whether the app has asked for a retry, or the error is a passing one of a provider or of the cluster."""
    meaning = classify(error)
    if meaning is not None:
        return not isinstance(meaning, ModelRefusal)
    cause = deciding_error(error)
    is_cluster_unavailable = isinstance(cause, CoordinatorError) and may_retry(cause)
    return (isinstance(cause, RetryAfter) or is_cluster_unavailable) and not is_replayed(cause)


def classify(error: BaseException | None, seen: tuple[BaseException, ...] = ()) -> Meaning:
    """Return the outage or the provider's failure that an error stands for, if any."""
    if error is None or error in seen or is_replayed(error):
        return None
    original = original_of(error)
    meaning = _meaning(error, (*seen, error)) if original is error else classify(original, (*seen, error))
    if isinstance(meaning, ModelOutage) and restarts_step(error):
        return StepOutage(meaning)
    return meaning


def _meaning(error: BaseException, seen: tuple[BaseException, ...]) -> Meaning:
    if isinstance(error, Outage | ModelError):
        return error
    if isinstance(error, (*_PERMANENT, RetryAfter, Throttled)):
        return None  # The handler has decided.
    if isinstance(error, BaseExceptionGroup):
        return classify(_deciding_member(error, seen), seen)

    # Wrappers such as LiteLLM's copy the status, and raise without `from`.
    is_wrapper = isinstance(_attribute(error, "status_code"), int)
    of_cause = classify(error.__cause__ or (error.__context__ if is_wrapper else None), seen)
    if isinstance(of_cause, StepOutage):
        return of_cause
    request = _attribute(error, "request") or _attribute(_attribute(error, "response"), "request")
    own = None
    with suppress(Exception):  # Any exception may have attributes of these names.
        if request and isinstance(request.url, str):
            request = requests_adapter.Request(request)
        if _is_model_call(request):
            own = _translate(error, request)
    meaning = own or of_cause
    if isinstance(meaning, ModelError) and type(error).__module__.startswith("pydantic_ai."):
        from worker_agent.runtime.llm.library.failures import refine  # Other apps may not have the library.

        return refine(meaning, error)
    return meaning


def _decide(error: BaseException, seen: tuple[BaseException, ...]) -> BaseException:
    meaning = classify(error, seen)
    if meaning is None and isinstance(error, BaseExceptionGroup):
        return _deciding_member(error, (*seen, error))
    return meaning or error


def _deciding_member(group: BaseExceptionGroup[BaseException], seen: tuple[BaseException, ...]) -> BaseException:
    """Return what decides for a group. Among members of the same kind, it is the first with the longest delay."""
    members = [_decide(each, seen) for each in group.exceptions]
    return max(members, key=lambda each: (_weight(each), _own_delay_s(each)))


def _weight(member: BaseException) -> int:
    """Rank a member of a group. The highest decides."""
    if isinstance(member, ModelRefusal):  # The others may be the failures of its fallbacks, which can pass.
        return 0
    if user_facing(member):
        return 5
    if isinstance(member, _PERMANENT):  # A retry for another member would repeat this one's failed step.
        return 4
    if isinstance(member, RetryAfter):  # It uses up an attempt, and so limits how often its step runs.
        return 3
    if isinstance(member, Outage) and not is_replayed(member):
        return 2
    return 1


def _own_delay_s(error: BaseException) -> float:
    with suppress(Exception):  # A subclass or an assignment can bypass the constructor's check.
        if isinstance(error, RetryAfter | Throttled | Outage) and error.delay_s > 0:
            return float(min(error.delay_s, DELAY_S_MAX))
    return 0


def _is_model_call(request: Any) -> bool:
    if not request or request.method != "POST":
        return False
    if TO_RESIDENT in (_attribute(request, "extensions") or ()):
        return False
    return bool(meterable(request) or billed_api(request.url.host, request.url.path))


def _translate(error: BaseException, request: Any) -> ModelError | None:
    """Convert an exception of a provider's client to a ModelError, or return None if it is not recognized."""
    host = request.url.host
    class_names = {kind.__name__ for kind in type(error).__mro__}
    if class_names & _TRANSPORT_CLASSES:
        return transport_error(host, error)

    keys = environment_secrets() | keys_of(request)
    response = _attribute(error, "response")
    body = _attribute(error, "body")
    status = _attribute(error, "status_code") or _attribute(response, "status_code") or _attribute(response, "status")
    if isinstance(status, int) and status >= 300:
        headers = _attribute(response, "headers") or _attribute(error, "headers") or {}
        text = _attribute(response, "text")
        if not text or not isinstance(text, str):
            text = str(body or error)
        return status_error(host, status, headers=headers, body=text, keys=keys)

    is_event = bool(body) and "APIError" in class_names and "APIResponseValidationError" not in class_names
    return event_error(host, body, keys) if is_event else None


def _attribute(value: object, name: str) -> Any:
    with suppress(Exception):  # Those of httpx raise if they are unset.
        return getattr(value, name)
    return None
