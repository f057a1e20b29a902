"""Validate the arguments of `ctx.llm.chat`, and convert them to a provider-neutral form. Pure."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel, ValidationError

from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.model_errors import ModelError
from worker_agent.runtime.llm.formats import LIMIT_NAMES
from worker_agent.runtime.llm.messages import Message, Reply
from worker_agent.runtime.values.payloads import encode

ROLES = ("system", "developer", "user", "assistant", "tool")
NO_THINKING = "none"
PROVIDERS_EFFORT = ""
"""The reasoning effort that stands for the provider's default: the request then specifies none."""
EFFORTS = (NO_THINKING, "minimal", "low", "medium", "high", "xhigh", "max")
_PORTABLE_SETTINGS = (
    "temperature",
    "top_p",
    "top_k",
    "seed",
    "presence_penalty",
    "frequency_penalty",
    "logit_bias",
    "parallel_tool_calls",
    "service_tier",
)
"""Fields of Chat Completions that Pydantic AI knows by the same names, and leaves out where a model has no such one."""
_UNSUPPORTED_OPTIONS = {
    "timeout": "set llm.timeout_s",
    "api_key": "set the provider's key on the worker, such as OPENAI_API_KEY",
    "base_url": "set llm.base_url",
    "extra_headers": "add them in a proxy at llm.base_url",
    "extra_query": "add it in a proxy at llm.base_url",
    "logprobs": "a Reply cannot hold them, so use the provider's own client",
}
"""Options of the openai package, with their alternatives. As request fields, they would silently do nothing."""


@dataclass(frozen=True)
class Tool:
    """A function that the model may call."""

    name: str
    description: str | None
    parameters: dict[str, Any]
    """The JSON schema of the function's arguments."""
    strict: bool | None


@dataclass(frozen=True)
class JsonFormat:
    """The JSON format that a call's `response_format` requires of the reply."""

    name: str
    schema: dict[str, Any] | None
    """The JSON schema of the reply, or None to allow any JSON object."""
    strict: bool | None = None


@dataclass(frozen=True)
class Listener:
    """Receives the pieces of a streamed reply."""

    on_text: Callable[[str], Awaitable[None]]
    on_reasoning: Callable[[str], Awaitable[None]] | None


@dataclass(frozen=True)
class ChatRequest:
    """The arguments of one `ctx.llm.chat` call, in a provider-neutral form."""

    messages: list[dict[str, Any]]
    model: str
    """The name of the model to call, or "" to use `llm.model`."""
    tools: list[Tool]
    json_format: JsonFormat | None
    reply_tokens_max: int | None
    effort: str | None
    """The reasoning effort: one of EFFORTS, PROVIDERS_EFFORT, or None to use `llm.effort`."""
    settings: dict[str, Any]
    """Items of Pydantic AI's `ModelSettings`."""
    extra_body: dict[str, Any]
    """The remaining, provider-specific fields, which are added to the request body unchanged."""
    is_for_caller: bool = False
    """Whether the reply is for a phone call. Reasoning is then minimized, unless `effort` is set."""
    reply_class: type[BaseModel] | None = None
    """The class that `json_format` comes from, if any."""

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> ChatRequest:
        """Interpret the result of `plain_fields`. Raises InvalidRequest."""
        remaining = dict(fields)
        messages = remaining.pop("messages")
        model = _model(remaining.pop("model", None))
        tools = _tools(remaining.pop("tools", None))
        json_format = _json_format(remaining.pop("response_format", None))
        reply_tokens_max = remaining.pop("max_tokens", None)
        effort = _effort(remaining.pop("reasoning_effort")) if "reasoning_effort" in remaining else None
        settings = _take_settings(remaining)
        return cls(
            messages=messages,
            model=model,
            tools=tools,
            json_format=json_format,
            reply_tokens_max=reply_tokens_max,
            effort=effort,
            settings=settings,
            extra_body=remaining,
        )


def check_messages(messages: object) -> list[Message]:
    """Return a conversation as a list. A string is one user message. Raises InvalidRequest."""
    if isinstance(messages, str):
        return [{"role": "user", "content": messages}]
    advice = 'pass a string or a list like [{"role": "user", "content": "hi"}]'
    if not isinstance(messages, Sequence) or not messages:
        raise InvalidRequest(f"invalid messages; {advice}")
    for index, message in enumerate(messages):
        if not isinstance(message, Mapping):
            raise InvalidRequest(f"message {index} is a {type(message).__name__}; {advice}")
        if message.get("role") not in ROLES:
            raise InvalidRequest(f"message {index} has the role {message.get('role')!r:.40}; use {', '.join(ROLES)}")
    return list(messages)


def check_count(name: str, value: object) -> None:
    """Raise InvalidRequest unless a value is a positive integer."""
    if type(value) is not int or value < 1:
        raise InvalidRequest(f"{name} must be a positive integer, got {value!r}")


def plain_fields(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a call's arguments as plain JSON, with `extra_body` merged and its limit as `max_tokens`.

    Raises:
        InvalidRequest: A value is not JSON, or an argument is one that `ctx.llm` cannot honour.
    """
    fields = dict(arguments)
    for name, advice in _UNSUPPORTED_OPTIONS.items():
        if name in fields:
            raise InvalidRequest(f"ctx.llm does not take {name}; {advice}")

    extra_body = fields.pop("extra_body", None) or {}
    if not isinstance(extra_body, Mapping) or extra_body.keys() & {"stream", *fields}:
        raise InvalidRequest("invalid extra_body; pass a dict that has neither stream nor another argument's name")
    fields.update(extra_body)

    fields.pop("stream_options", None)  # A stream always has its usage.
    reply_count = fields.pop("n", 1)
    if reply_count != 1:
        raise InvalidRequest(f"n={reply_count!r} is not supported; make one call for each reply")
    for name in LIMIT_NAMES:
        if name in fields:
            check_count(name, fields[name])
            fields["max_tokens"] = fields.pop(name)
    return dict(json.loads(encode(fields, "the model request", sys.maxsize, converts_keys=True)))


def response_format_of(reply_class: type) -> dict[str, Any]:
    """Return the `response_format` that asks for an instance of a pydantic class. Raises InvalidRequest."""
    if not issubclass(reply_class, BaseModel):
        raise InvalidRequest(f"response_format is {reply_class.__name__}; pass a subclass of pydantic.BaseModel")
    name = re.sub(r"[^\w-]", "_", reply_class.__name__, flags=re.ASCII)[:64]
    # "strict" is not sent for a class. It stays because the digests of recorded calls include it.
    details = {"name": name, "schema": reply_class.model_json_schema(), "strict": True}
    return {"type": "json_schema", "json_schema": details}


def parse_reply(reply_class: type[BaseModel] | None, reply: Reply) -> BaseModel | None:
    """Return a reply as an instance of its `response_format`, if that is a class. Raises ModelError."""
    if reply_class is None or reply.tool_calls:
        return None
    try:
        return reply_class.model_validate_json(reply.text)
    except ValidationError as error:
        problem = error.errors(include_input=False)[0]
        place = ".".join(map(str, problem["loc"])) or "the text"
        advice = "; it was cut short, so raise max_tokens" if reply.finish_reason == "length" else ""
        raise ModelError(
            f"the model's reply is not a valid {reply_class.__name__} ({place}: {problem['msg']}){advice}"
        ) from None


def _model(model: object) -> str:
    if not isinstance(model, str | None):
        raise InvalidRequest(f'model is {model!r:.100}; pass a name, such as "anthropic:NAME"')
    return model or ""


def _effort(effort: object) -> str:
    if effort is not None and effort not in EFFORTS:
        raise InvalidRequest(f"reasoning_effort is {effort!r:.40}; use {', '.join(EFFORTS)} or None")
    return PROVIDERS_EFFORT if effort is None else str(effort)


def _tools(definitions: object) -> list[Tool]:
    if not isinstance(definitions, list | None):
        raise InvalidRequest(f"tools is a {type(definitions).__name__}; pass a list")
    return [_tool(each) for each in definitions or ()]


def _tool(definition: Any) -> Tool:
    match definition:
        case {"type": "function", "function": {"name": str(name)}}:
            function = definition["function"]
            return Tool(
                name=name,
                description=function.get("description"),
                parameters=function.get("parameters") or {"type": "object", "properties": {}},
                strict=function.get("strict"),
            )
    raise InvalidRequest(
        f'invalid tool {definition!r:.100}; pass {{"type": "function", "function": {{"name": ...}}}}, '
        "or use the provider's own client for a tool that the provider runs"
    )


def _json_format(response_format: Any) -> JsonFormat | None:
    match response_format:
        case None | {"type": "text"}:
            return None
        case {"type": "json_object"}:
            return JsonFormat(name="reply", schema=None)
        case {"type": "json_schema", "json_schema": {"schema": dict(schema)}}:
            details = response_format["json_schema"]
            return JsonFormat(name=details.get("name", "reply"), schema=schema, strict=details.get("strict"))
    raise InvalidRequest(
        f'invalid response_format {response_format!r:.100}; pass a pydantic class, or {{"type": "json_object"}}'
    )


def _take_settings(fields: dict[str, Any]) -> dict[str, Any]:
    """Remove the fields that Pydantic AI translates for each provider, and return them as its settings."""
    settings = {name: fields.pop(name, None) for name in _PORTABLE_SETTINGS}
    settings["openai_text_verbosity"] = fields.pop("verbosity", None)
    stop = fields.pop("stop", None)
    settings["stop_sequences"] = [stop] if isinstance(stop, str) else stop
    settings["tool_choice"] = _tool_choice(fields.pop("tool_choice", None))

    own_settings = fields.pop("model_settings", None) or {}
    if not isinstance(own_settings, dict):
        raise InvalidRequest(f"model_settings is {own_settings!r:.100}; pass a dict of Pydantic AI's settings")
    return {name: value for name, value in settings.items() if value is not None} | own_settings


def _tool_choice(choice: object) -> str | list[str] | None:
    match choice:
        case None:
            return None
        case "auto" | "none" | "required":
            return str(choice)
        case {"function": {"name": str(name)}}:
            return [name]
    raise InvalidRequest(
        f'invalid tool_choice {choice!r:.100}; use "auto", "none", "required", '
        'or {"type": "function", "function": {"name": ...}}'
    )
