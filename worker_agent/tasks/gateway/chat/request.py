"""Convert a Chat Completions request to a task's arguments. Pure."""

from __future__ import annotations

import hashlib
import json
import mimetypes
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NoReturn

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.apps.threads.model import CALLER_MESSAGES, TOO_MANY_PARTS, has_too_many_parts
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.payloads import plain_to_json
from worker_agent.tasks.gateway.bodies import FileSource, first_error, join_texts

HINTS = frozenset(
    {
        "frequency_penalty",
        "functions",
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
        "tools",
        "top_p",
        "user",
        "verbosity",
    }
)
"""Request fields that are ignored, not refused, if the task does not take them.

Chat clients send them by default, and a reply is usable without them. The response header X-Ignored-Parameters names
those that were ignored.
"""
_NEUTRAL: dict[str, list[object]] = {
    "n": [1],
    "tool_choice": ["none", "auto"],
    "function_call": ["none", "auto"],
    "logprobs": [False],
    "top_logprobs": [0],
    "audio": [],
    "modalities": [["text"]],
}
"""The only accepted values of these fields, because a reply is always a single text."""
_NEVER_PASSED = ("message", "user", "tools", "functions")
"""Request fields that never become task arguments, even if the task has a parameter of that name.

Only the token says who the user is, and an agent runs its own tools.
"""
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
class TurnInput:
    """A chat request, converted to a task's arguments and, in a thread, the message to post."""

    arguments: str
    """The task's arguments as JSON. In a thread they omit the message, which is in `text`."""
    ignored: list[str]
    """The names of the request fields that are not passed to the task."""
    digest: str
    """Identifies the whole request, including what is ignored."""
    text: str = ""
    """The message to post in a thread."""
    files: Sequence[FileSource] = ()
    """Its attachments."""


def parse_request(body: bytes) -> ChatRequest:
    """Validate a body. Raises InvalidParameter."""
    try:
        return ChatRequest.model_validate_json(body)
    except ValidationError as error:
        name, problem = first_error(error, 3)
        raise InvalidParameter(f"invalid {name or 'request body'}: {problem}", name or None) from None


def make_turn(request: ChatRequest, task: TaskDefinition, has_thread: bool = False) -> TurnInput:
    """Match a request with a task's parameters. Raises InvalidParameter."""
    parameters = json.loads(task.arguments_schema or "{}").get("properties", {})
    arguments, ignored = _match_fields(request, task.name, parameters)

    # A thread has its own history, so only the last message is posted to it.
    used_messages = request.messages[-1:] if has_thread else request.messages
    if any(map(_names_stored_file, used_messages)):
        _refuse("file_id", "it could name another user's file at the provider, unlike inline `file_data`")
    if not has_thread:
        name = "messages" if "messages" in parameters else CALLER_MESSAGES
        messages = [each.model_dump(exclude_unset=True) for each in request.messages]
        if has_too_many_parts(messages):
            raise InvalidParameter(TOO_MANY_PARTS, "messages", code="context_length_exceeded")
        arguments[name] = messages
    elif len(request.messages) > 1:
        ignored.append("messages[:-1]")

    text = ""
    other_parts: list[dict[str, Any]] = []
    if has_thread or "message" in parameters:
        text, other_parts = _split(request.messages[-1])
    if "message" in parameters and not has_thread:
        arguments["message"] = text
    digest = hashlib.sha256(request.__pydantic_serializer__.to_json(request)).hexdigest()[:32]
    try:
        encoded = plain_to_json(arguments)
    except ValueError:
        raise InvalidParameter("the request contains a number that is not finite") from None
    return TurnInput(
        arguments=encoded,
        ignored=sorted(ignored),
        digest=digest,
        text=text,
        files=[_file_of(part) for part in other_parts] if has_thread else [],
    )


def last_user_text(request: ChatRequest) -> str:
    """Return the text of the last message, or "" unless that is the user's."""
    last = request.messages[-1]
    if last.role != "user" or last.content is None:
        return ""
    text, _ = _split(last)
    return text


def previous_reply(request: ChatRequest) -> str:
    """Return the text of the message before the last, or "" unless that is the assistant's."""
    if len(request.messages) < 2:
        return ""
    previous = request.messages[-2]
    return previous.content if previous.role == "assistant" and isinstance(previous.content, str) else ""


def _match_fields(request: ChatRequest, task: str, parameters: Container[str]) -> tuple[dict[str, object], list[str]]:
    """Return the request's further fields that the task takes, and the names of those that it ignores."""
    arguments: dict[str, object] = {}
    ignored = []
    for name, value in (request.model_extra or {}).items():
        if value is None or value in _NEUTRAL.get(name, ()):
            continue
        if name in _NEUTRAL:
            _refuse(name, "an agent gives one text reply and runs its own tools")
        elif name in parameters and name not in _NEVER_PASSED:
            arguments[name] = value
        elif name in HINTS:
            ignored.append(name)
        elif value not in _DEFAULTS.get(name, ()):
            _refuse(name, f"task {task} does not take it")
    return arguments, ignored


def _names_stored_file(message: ChatMessage) -> bool:
    parts = message.content if isinstance(message.content, list) else []
    for part in parts:
        nested = [value for value in part.values() if isinstance(value, dict)]
        if any(each.get("file_id") for each in (part, *nested)):
            return True
    return False


def _split(message: ChatMessage) -> tuple[str, list[dict[str, Any]]]:
    """Return the text of a user's message, and its other parts."""
    if message.role != "user" or message.content is None:
        raise InvalidParameter('the last message must have the role "user" and content', "messages")
    if isinstance(message.content, str):
        return message.content, []
    texts = []
    others = []
    for part in message.content:
        if part.get("type") == "text" and isinstance(part.get("text"), str):
            texts.append(part["text"])
        else:
            others.append(part)
    return join_texts(texts), others


def _file_of(part: dict[str, Any]) -> FileSource:
    match part:
        case {"type": "image_url", "image_url": {"url": str(url)}} if url.startswith("data:"):
            return FileSource(url)
        case {"type": "image_url", "image_url": {"url": str(url)}} if url.startswith(("https://", "http://")):
            return FileSource(
                url, "image/jpeg"
            )  # Nobody says which type it has. The provider that fetches it finds out.
        case {"type": "file", "file": {"file_data": str(data), "filename": str(name)}}:
            guessed_type = "" if data.startswith("data:") else mimetypes.guess_type(name)[0]
            return FileSource(data, guessed_type or "", name)
        case {"type": "input_audio", "input_audio": {"data": str(data), "format": str(kind)}}:
            return FileSource(data, f"audio/{kind}")
    problem = f"invalid part of type {part.get('type')!r:.100}; send text, an image's URL, or a named file or audio"
    raise InvalidParameter(problem, "messages", "unsupported_value")


def _refuse(name: str, reason: str) -> NoReturn:
    raise InvalidParameter(f"{name[:100]!r} is not supported: {reason}; omit it", name[:100], "unsupported_parameter")
