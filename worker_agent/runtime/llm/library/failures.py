"""Translate the exceptions of Pydantic AI, where the meter has not seen the failure or knows less about it."""

from __future__ import annotations

from pydantic_ai import exceptions as library

from worker_agent.common.model_errors import ModelError, ModelOutage, ModelRefusal, event_error, status_error
from worker_agent.runtime.llm.recognition import environment_secrets


def translate(error: BaseException, host: str) -> ModelError | None:
    """Return the failure of a provider that an exception stands for, if any."""
    if not isinstance(error, library.ModelAPIError) or isinstance(error, library.UserError):
        return None
    keys = environment_secrets()
    if isinstance(error, library.ModelHTTPError):
        failure = status_error(host, error.status_code, headers=error.headers or {}, body=str(error.body), keys=keys)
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
        return event_error(host, error.body, keys)
    return ModelError.of_provider(
        f"the model endpoint at {host} sent an invalid response", f" ({type(error).__name__})"
    )


def refine(failure: ModelError, error: BaseException) -> ModelError:
    """Correct what an HTTP status suggests, with what the library knows about the provider's own codes."""
    if not isinstance(failure, ModelRefusal):
        return failure
    if isinstance(error, library.ModelServerError | library.ModelUnavailableError):  # Such as Bedrock's 424.
        outage = ModelOutage(str(failure))
        outage.fault = failure.fault
        return outage
    if isinstance(error, library.ModelNotFoundError | library.ModelAuthenticationError):  # Some answer these with 400.
        failure.is_model_unavailable = True
        failure.is_bad_request = False
    return failure


def may_be_billed(error: BaseException) -> bool:
    """Return whether the model may have worked on a request that has failed."""
    if isinstance(error, library.ModelConnectionError):
        return error.phase == "read"
    return isinstance(error, library.ModelAPIError) and error.in_stream
