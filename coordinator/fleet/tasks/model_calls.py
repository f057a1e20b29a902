"""The record of a model call. It is the JSON value of a journal entry of kind "call"."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Self

from coordinator.common.model.usage import Usage

REPLY_STEP = "ctx.llm"
"""The name of the steps that store replies for a replay. Callers see the record of the call instead."""


@dataclass(frozen=True)
class ModelMessage:
    """A message of a prompt. Its text includes tool calls, and names attachments."""

    role: str
    text: str


@dataclass(frozen=True)
class ModelCall:
    """One request to a model, whether it succeeded or not."""

    number: int
    """Its position among the calls of its attempt, from 1."""
    operation: str
    """The kind of request, such as "chat" or "text_completion"."""
    model: str
    parameters: str = ""
    """The request's parameters, formatted for display: "max_tokens=200 tools=search,send"."""
    repeated_messages: int = 0
    """How many of the first messages are the same as in call `repeated_from`. They are not stored again."""
    repeated_from: int = 0
    prompt: list[ModelMessage] = field(default_factory=list)
    """The prompt's messages after the first `repeated_messages`.

    One with the role "omitted" stands for those that did not fit. One with the role "thread" stands for messages that
    are in a thread, and names their positions.
    """
    reply: str = ""
    """The text of the model's reply, including tool calls. It is partial if the reply was cut off."""
    finish_reason: str = ""
    error: str = ""
    is_cached: bool = False
    """Whether the reply came from the user's cache, so that no tokens were used."""
    usage: Usage = field(default_factory=Usage)

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Decode the value of a journal entry."""
        fields = json.loads(text)
        prompt = [ModelMessage(**each) for each in fields["prompt"]]
        return cls(**fields | {"prompt": prompt, "usage": Usage(**fields["usage"])})

    def to_json(self) -> str:
        """Encode it as the value of a journal entry."""
        return json.dumps(asdict(self), ensure_ascii=False, separators=(",", ":"))
