"""Convert a Chat Completions request to a task's arguments. Pure."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import Any, Literal, NoReturn

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.common.model.errors import InvalidRequest

HINTS = frozenset(
    {
        "frequency_penalty",
        "max_completion_tokens",
        "max_tokens",
        "metadata",
        "parallel_tool_calls",
        "presence_penalty",
        "prompt_cache_key",
        "reasoning_effort",
        "safety_identifier",
        "seed",
        "service_tier",
        "store",
        "temperature",
        "top_p",
        "user",
        "verbosity",
    }
)
"""Chat clients send these unasked, and a reply is usable without them. The response names those that were ignored."""
_NEUTRAL: dict[str, list[object]] = {
    "n": [1],
    "tools": [[]],
    "functions": [[]],
    "tool_choice": ["none", "auto"],
    "function_call": ["none", "auto"],
    "logprobs": [False],
    "top_logprobs": [0],
    "audio": [],
    "modalities": [["text"]],
}
"""A reply is one text, so no task can serve other values of these."""
_DEFAULTS: dict[str, list[object]] = {"stop": [[]], "logit_bias": [{}], "response_format": [{"type": "text"}]}


class InvalidParameter(InvalidRequest):
    """A field of the request is invalid or unsupported."""

    def __init__(self, message: str, parameter: str | None = None, code: str = "invalid_value") -> None:
        super().__init__(message)
        self.parameter = parameter
        self.code = code


class ChatMessage(BaseModel):
    """A message of the conversation."""

    model_config = ConfigDict(extra="allow", strict=True)

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: str | list[dict[str, Any]] | None = None


class StreamOptions(BaseModel):
    """The options of a streamed reply."""

    include_usage: bool | None = None


class ChatRequest(BaseModel):
    """One turn. Other fields go to the task's parameters of the same names."""

    model_config = ConfigDict(extra="allow", strict=True)

    model: str = Field(description="A task that is declared with chat=True.")
    messages: list[ChatMessage] = Field(min_length=1, fail_fast=True)
    stream: bool | None = None
    stream_options: StreamOptions | None = None


@dataclass(frozen=True)
class Turn:
    """What a request means for one task."""

    arguments: str
    ignored: list[str]
    """What the task does not receive."""
    digest: str
    """Identifies the whole request, including what is ignored."""


def parse_request(body: bytes) -> ChatRequest:
    """Validate a body. Raises InvalidParameter."""
    try:
        return ChatRequest.model_validate_json(body)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        name = ".".join(map(str, first["loc"][:3]))[:100]
        raise InvalidParameter(f"invalid {name or 'request body'}: {first['msg']}", name or None) from None


def make_turn(request: ChatRequest, task: TaskDefinition) -> Turn:
    """Match a request with a task's parameters. Raises InvalidParameter."""
    parameters = json.loads(task.arguments_schema or "{}").get("properties", {})
    arguments: dict[str, object] = {}
    ignored = []
    for name, value in (request.model_extra or {}).items():
        if value is None or value in _NEUTRAL.get(name, ()):
            continue
        if name in _NEUTRAL:
            _refuse(name, "an agent gives one text reply and runs its own tools")
        elif name in parameters and name not in ("message", "user"):  # Only the token says who the user is.
            arguments[name] = value
        elif name in HINTS:
            ignored.append(name)
        elif value not in _DEFAULTS.get(name, ()):
            _refuse(name, f"task {task.name} does not take it")
    if "messages" in parameters:
        arguments["messages"] = [each.model_dump(exclude_unset=True) for each in request.messages]
        if any(map(_names_stored_file, request.messages)):
            _refuse("file_id", "it could name another user's file at the provider, unlike inline `file_data`")
    elif len(request.messages) > 1:
        ignored.append("messages[:-1]")
    if "message" in parameters:
        arguments["message"] = _text_of(request.messages[-1], allows_others="messages" in parameters)
    try:
        text = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
    except ValueError:
        raise InvalidParameter("the request contains a number that is not finite") from None
    return Turn(text, sorted(ignored), hashlib.sha256(request.model_dump_json().encode()).hexdigest()[:32])


def _names_stored_file(message: ChatMessage) -> bool:
    parts = message.content if isinstance(message.content, list) else []
    return any(isinstance(each, dict) and each.get("file_id") for part in parts for each in (part, *part.values()))


def _text_of(message: ChatMessage, *, allows_others: bool) -> str:
    if message.role != "user" or message.content is None:
        raise InvalidParameter('the last message must have the role "user" and content', "messages")
    if isinstance(message.content, str):
        return message.content
    texts = [part["text"] for part in message.content if part.get("type") == "text" and type(part.get("text")) is str]
    if len(texts) < len(message.content) and not allows_others:
        raise InvalidParameter("this agent takes only text; remove the other parts", "messages", "unsupported_value")
    return "\n".join(texts)


def _refuse(name: str, reason: str) -> NoReturn:
    raise InvalidParameter(f"{name[:100]!r} is not supported: {reason}; omit it", name[:100], "unsupported_parameter")
