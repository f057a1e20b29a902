"""Chat messages and replies: estimate their tokens, and trim a conversation to a budget."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coordinator.common.model.errors import InvalidRequest

Message = Mapping[str, Any]
"""A message of the Chat Completions API, such as {"role": "user", "content": "hi"}."""

# Every model has its own tokenizer, which the API does not expose.
TOKEN_BYTES_TYPICAL = 4
TOKEN_BYTES_CAUTIOUS = 3
FRAMING_TOKENS = 4
ATTACHMENT_TOKENS = 1_000
"""The cost of an image, a sound or a file has little to do with the length of its encoding."""


@dataclass
class Reply:
    """A model's answer."""

    text: str = ""
    finish_reason: str = ""
    """Usually "stop", "tool_calls", or "length" if the token limit cut it short."""
    tool_calls: list[dict[str, Any]] = field(default_factory=list)
    prompt_tokens: int = 0
    completion_tokens: int = 0
    is_cached: bool = False
    """If true, the token counts are those of the original call, and nothing was charged."""

    @property
    def message(self) -> dict[str, Any]:
        """The reply as a message to append to the conversation."""
        return {"role": "assistant", "content": self.text} | (
            {"tool_calls": self.tool_calls} if self.tool_calls else {}
        )


def estimate_tokens(value: object, token_bytes: int = TOKEN_BYTES_CAUTIOUS) -> int:
    """Estimate the tokens of a text, messages or tool definitions. The default errs on the high side for prose."""
    match value:
        case None:
            return 0
        case {"type": "image_url" | "input_audio" | "file"}:
            return ATTACHMENT_TOKENS
        case Mapping():
            return FRAMING_TOKENS + estimate_tokens(list(value.values()), token_bytes)
        case list() | tuple():
            return sum(estimate_tokens(item, token_bytes) for item in value)
    return math.ceil(len(str(value).encode(errors="replace")) / token_bytes)


def trim_history(messages: Sequence[Message], tokens_max: int) -> list[Message]:
    """Drop the oldest turns until a conversation fits an estimated `tokens_max`, keeping all system messages.

    A turn is a user message and everything up to the next one, so a tool call stays with its result.

    Raises:
        InvalidRequest: The system messages and the last turn alone do not fit.
    """
    is_pinned = [message["role"] in ("system", "developer") for message in messages]
    sizes = [estimate_tokens(message) for message in messages]
    total = smallest = sum(sizes)
    if total <= tokens_max:
        return list(messages)
    for start, message in enumerate(messages):
        if message["role"] == "user":
            if total <= tokens_max:
                return [each for index, each in enumerate(messages) if index >= start or is_pinned[index]]
            smallest = total
        if not is_pinned[start]:
            total -= sizes[start]
    raise InvalidRequest(
        f"the system messages and the last turn have about {smallest} tokens, over the budget of {tokens_max}; "
        "shorten them or raise the budget"
    )
