"""Translate the exceptions of Pydantic AI, where the meter has not seen the failure or knows less about it."""

from __future__ import annotations

from pydantic_ai import exceptions as library

from worker_agent.common.model_errors import ModelError, ModelOutage, ModelRefusal
from worker_agent.runtime.llm.provider_errors import NO_CREDIT, event_error, status_error
from worker_agent.runtime.llm.recognition import environment_secrets


def translate(error: BaseException, host: str) -> ModelError | None:
    """Return the failure of a provider that an exception stands for, if any."""
    if not isinstance(error, library.ModelAPIError) or isinstance(error, library.UserError):
        return None
    keys = environment_secrets()
    if isinstance(error, library.ModelHTTPError):
        if error.in_stream:
            failure = event_error(host, error.body, keys, status=error.status_code)
        else:
            headers = error.headers or {}
            failure = status_error(host, error.status_code, headers=headers, body=str(error.body), keys=keys)
        return refine(failure, error)
    if isinstance(error, library.ModelTimeoutError) and may_be_billed(error):
        return ModelError.of_provider(f"the request to the model endpoint at {host} failed: Request timed out")
    if isinstance(error, library.ModelConnectionError | library.ModelAuthenticationError):
        cause = type(error.__cause__ or error).__name__
        outage = ModelOutage.of_provider(
            f"the model endpoint at {host} is unreachable: {cause}; check the network and credentials"
        )
        outage.is_unanswered = not may_be_billed(error)
        return outage
    if error.in_stream:
        return refine(event_error(host, error.body, keys), error)
    return ModelError.of_provider(
        f"the model endpoint at {host} sent an invalid response", f" ({type(error).__name__})"
    )


def refine(failure: ModelError, error: BaseException) -> ModelError:
    """Correct what an HTTP status suggests, with what the library knows about the provider's own codes."""
    if not isinstance(error, library.ModelAPIError):
        return failure
    if isinstance(error, library.ModelQuotaExceededError):
        return _as_outage(failure, error, fault=failure.fault.removesuffix(NO_CREDIT) + NO_CREDIT)
    if isinstance(error, library.ModelContextWindowExceededError):
        return _as_too_long(failure)
    if not isinstance(failure, ModelRefusal):
        return failure
    if isinstance(error, library.ModelServerError | library.ModelUnavailableError):
        return _as_outage(failure, error, fault=failure.fault)  # Such as Bedrock's 424, or its pending subscription.
    if isinstance(error, library.ModelNotFoundError | library.ModelAuthenticationError):  # Some answer these with 400.
        failure.is_model_unavailable = True
        failure.is_bad_request = False
    elif isinstance(error, library.ModelRequestRejectedError):  # Such as OpenRouter's 403 for a flagged prompt.
        failure.is_model_unavailable = False
    return failure


def _as_outage(failure: ModelError, error: library.ModelAPIError, *, fault: str) -> ModelOutage:
    outage = ModelOutage.of_provider(fault, str(failure).removeprefix(failure.fault))
    if isinstance(failure, ModelOutage):
        outage.delay_s = failure.delay_s
        outage.is_unanswered = failure.is_unanswered
    else:
        outage.delay_s = error.retry_after or 0
        outage.is_unanswered = not error.in_stream
    return outage


def _as_too_long(failure: ModelError) -> ModelRefusal:
    if isinstance(failure, ModelRefusal) and failure.is_too_long:
        return failure
    # The message says so, because that is what `is_too_long` reads.
    rest = str(failure).removeprefix(failure.fault)
    return ModelRefusal.of_provider(f"{failure.fault}; the prompt is too long", rest)


def may_be_billed(error: BaseException) -> bool:
    """Return whether the model may have worked on a request that has failed."""
    if isinstance(error, library.ModelConnectionError):
        return error.phase == "read"
    return is_stream_event(error)


def is_stream_event(error: BaseException) -> bool:
    """Return whether the provider has reported an error inside a stream."""
    return isinstance(error, library.ModelAPIError) and error.in_stream
