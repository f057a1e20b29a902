"""A request to any of the APIs in one form, and the refusal of one."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Literal

Json = dict[str, Any]
Role = Literal["system", "user", "assistant", "tool"]
Kind = Literal["text", "reasoning", "file", "tool_call", "tool_result", "tool_definition"]

CHARS_PER_TOKEN = 4
FILE_TOKENS = 1_000
"""What an image or a document counts as, whatever its size."""


class Refusal(Exception):
    """A provider's error. Each API renders it in its own format."""

    def __init__(
        self,
        message: str,
        *,
        status: int = 400,
        code: str | None = None,
        param: str | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.code = code
        self.param = param
        self.retry_after_s = retry_after_s


@dataclass(frozen=True)
class Part:
    """One piece of a prompt."""

    role: Role
    kind: Kind
    text: str
    """For a file, its URL, id or base64 content. For a tool call, its arguments. For a definition, its JSON."""
    _: KW_ONLY
    name: str = ""
    """A tool's name, or a file's media type."""
    call_id: str = ""
    position: int = 0
    """The index of the message that it belongs to."""
    is_cache_point: bool = False

    def as_read(self) -> str:
        """Return what the model reads, which decides the token count and whether two prefixes are equal."""
        if self.kind == "file":
            return hashlib.sha256(self.text.encode()).hexdigest().ljust(FILE_TOKENS * CHARS_PER_TOKEN)
        return f"<{self.role}>{self.name}{self.text}"


@dataclass(kw_only=True)
class ModelRequest:
    """A request that the stand-in model has accepted."""

    api: str
    """One of "chat", "responses", "messages", "gemini", "converse" and "completions"."""
    model: str
    body: Json
    """The JSON that the client sent."""
    parts: list[Part]
    """The prompt in the same form for every API. Each part has a `role`, a `text` and a `kind`: "tool_definition",
    "text", "file", "reasoning", "tool_call" or "tool_result"."""
    api_key: str = field(repr=False)
    is_streamed: bool = False
    reasons: bool = False
    """Whether the model reasons, on request or by default."""
    output_tokens_max: int | None = None
    schema: Json | None = None
    """The JSON Schema that the reply must fit."""
    tools: dict[str, Json] = field(default_factory=dict)
    """The schemas of the functions' parameters, by name."""
    required_tool: str = ""
    """A tool that satisfies the request's demand for a call."""

    @property
    def prompt(self) -> str:
        """The text of the last user message."""
        texts = [part for part in self.parts if part.role == "user" and part.kind == "text"]
        return "".join(part.text for part in texts if part.position == texts[-1].position)

    @property
    def input_tokens(self) -> int:
        """The length of the prompt."""
        return count_tokens(read(self.parts))


def read(parts: Iterable[Part]) -> str:
    """Return a prompt as the model reads it."""
    return "".join(part.as_read() for part in parts)


def count_tokens(text: str) -> int:
    """Return the length of a text in tokens."""
    return math.ceil(len(text) / CHARS_PER_TOKEN)


def canonical(value: object) -> str:
    """Return JSON that is equal for equal values."""
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


def tool_definition(name: str, description: str | None, schema: Json, *, is_cache_point: bool = False) -> Part:
    """Return the part that offers a tool."""
    text = canonical({"description": description, "parameters": schema})
    return Part("system", "tool_definition", text, name=name, is_cache_point=is_cache_point)
