"""The response bodies of the OpenAI API. They also drive the OpenAPI document."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from coordinator.common.model.errors import QuotaExceeded, TaskFailed
from worker_agent.tasks.gateway.chat.request import InvalidParameter
from worker_agent.tasks.gateway.responses import describe_error

_ERROR_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}


class InsufficientQuota(TaskFailed):
    """A budget has ended the turn, so trying again soon is useless."""


@dataclass(frozen=True)
class Model:
    """A task that is declared with chat=True."""

    id: str
    object: Literal["model"] = "model"
    created: int = 0
    owned_by: str = "fleet-coordinator"


@dataclass(frozen=True)
class ModelList:
    """The chat tasks within the token's scope."""

    data: list[Model]
    object: Literal["list"] = "list"


@dataclass(frozen=True)
class ChatUsage:
    """The tokens of the model calls of the task and its descendants."""

    prompt_tokens: int
    completion_tokens: int
    total_tokens: int


@dataclass(frozen=True)
class AssistantMessage:
    """The agent's reply."""

    content: str
    reasoning_content: str | None = None
    role: Literal["assistant"] = "assistant"
    refusal: None = None


@dataclass(frozen=True)
class Choice:
    """The only choice."""

    message: AssistantMessage
    finish_reason: str
    """One of "stop", "length" or "content_filter"."""
    index: int = 0
    logprobs: None = None


@dataclass(frozen=True)
class ChatCompletion:
    """A finished turn. `id` is the task's."""

    id: str
    created: int
    model: str
    choices: list[Choice]
    usage: ChatUsage | None
    object: Literal["chat.completion"] = "chat.completion"


@dataclass(frozen=True)
class ChatProblem:
    """What went wrong."""

    message: str
    type: str
    param: str | None
    code: str


@dataclass(frozen=True)
class ChatError:
    """The request or its turn failed. The header X-Should-Retry says whether repeating it is safe and useful."""

    error: ChatProblem


def describe_chat_error(error: Exception) -> tuple[int, ChatError]:
    """Return the HTTP status and body for an error."""
    if isinstance(error, InsufficientQuota):  # As OpenAI answers when an account has no credit left.
        return 429, ChatError(ChatProblem(str(error), type="insufficient_quota", param=None, code="insufficient_quota"))
    status, described = describe_error(error)
    code = described.code
    parameter = None
    if isinstance(error, InvalidParameter):
        code = error.code
        parameter = error.parameter
        status = {"model_not_found": 404, "ambiguous_retry": 409}.get(code, status)
    elif status == 401:
        code = "invalid_api_key"
    elif isinstance(error, QuotaExceeded):
        code = "rate_limit_exceeded"
    kind = _ERROR_TYPES.get(status, "server_error" if status >= 500 else "invalid_request_error")
    return status, ChatError(ChatProblem(described.message, kind, parameter, code))
