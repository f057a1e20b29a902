"""Chat messages and replies: estimate their tokens, and trim a conversation to a budget."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.conversation.budget import FILE_TOKENS, shorten, text_tokens
from worker_agent.common.conversation.history import ARGUMENTS_LEFT_OUT
from worker_agent.runtime.metering.message_text import is_file

Message = Mapping[str, Any]
"""A message of the Chat Completions API, such as {"role": "user", "content": "hi"}."""

PRIVATE_FIELD = "private_parts"
"""The field of an assistant's message that holds `Reply.private_parts`."""


@dataclass
class Reply:
    """A model's answer."""

    text: str = ""
    finish_reason: str = ""
    """One of "stop", "tool_calls", "content_filter", or "length" if the token limit cut the text short."""
    tool_calls: list[dict[str, Any]] = field(default_factory=list)
    """Each is like `{"id": ..., "type": "function", "function": {"name": ..., "arguments": JSON_TEXT}}`."""
    model: str = ""
    """The model that has answered, as the call or `[llm]` names it. It may be a fallback."""
    prompt_tokens: int = 0
    cached_tokens: int = 0
    """The part of `prompt_tokens` that the provider read from its prompt cache."""
    completion_tokens: int = 0
    is_cached: bool = False
    """Whether the reply comes from the cache that the call's `cache_ttl_s` enables.

    The token counts are then those of the original call, and nothing was charged.
    """
    id: str = ""
    """The provider's id of the response."""
    reasoning: str = ""
    """The model's reasoning or its summary, if the provider shows it."""
    citations: list[dict[str, Any]] = field(default_factory=list)
    """The sources that the provider has attached to the text."""
    private_parts: str = field(default="", repr=False)
    """Opaque: the signatures and encrypted reasoning that the provider wants back with the results of the tools."""
    parsed: Any = None
    """An instance of the `response_format` class, unless the model has called tools."""

    @property
    def message(self) -> dict[str, Any]:
        """The reply as a message. Append it to the conversation unchanged, or its private parts are left out."""
        message: dict[str, Any] = {"role": "assistant", "content": self.text}
        if self.tool_calls:
            message["tool_calls"] = self.tool_calls
        if self.private_parts:
            message[PRIVATE_FIELD] = self.private_parts
        return message


def is_json_result(message: Message) -> bool:
    """Return whether a message has a tool's result as JSON data, and not as a text or a list of texts and files."""
    content = message.get("content")
    if message["role"] != "tool" or isinstance(content, str | None):
        return False
    return not (isinstance(content, list) and content and all(map(_is_part, content)))


def _is_part(value: object) -> bool:
    kinds = ("text", "image_url", "file", "input_audio")
    return isinstance(value, dict) and value.get("type") in kinds and value["type"] in value


def estimate_tokens(value: object) -> int:
    """Estimate the tokens of a text, messages or tool definitions: one for four bytes, and 1,000 for each file.

    Every model has its own tokenizer, so leave a margin.

    Args:
        value: A string or a JSON value.
    """
    if isinstance(value, list | tuple):  # Despite rounding, a conversation must be the sum of its messages.
        return sum(map(estimate_tokens, value))
    text, files = split_files(value)
    return text_tokens(text) + FILE_TOKENS * len(files)


def split_files(value: object) -> tuple[str, list[dict[str, Any]]]:
    """Return the keys and values in a JSON value as one text, in no particular order, and its files apart from that."""
    texts: list[str] = []
    files: list[dict[str, Any]] = []
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            texts.append(item)
        elif isinstance(item, (list, tuple)):
            pending += item
        elif isinstance(item, dict) and is_file(item):
            files.append(item)
        elif isinstance(item, (dict, Mapping)):  # The first is much quicker to check.
            pending += [(name, each) for name, each in item.items() if name != PRIVATE_FIELD]
        elif item is not None:
            texts.append(str(item))
    return " ".join(texts), files


def trim_history(messages: Sequence[Message], tokens_max: int) -> list[Message]:
    """Drop the oldest turns until a conversation fits an estimated `tokens_max`, keeping all system messages.

    A turn is a user message and everything up to the next one, so a tool call stays with its result.

    Args:
        messages: The conversation, oldest first.
        tokens_max: The budget, as `estimate_tokens` counts it.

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


def shortened(message: dict[str, Any], tokens_max: int) -> dict[str, Any]:
    """Return a chat message in which no text is longer than `tokens_max`."""
    result = dict(message)
    content = message.get("content")
    if isinstance(content, str):
        result["content"] = shorten(content, tokens_max)
    elif isinstance(content, list):
        result["content"] = [_shortened_part(each, tokens_max) for each in content]
    if message.get("tool_calls"):
        result["tool_calls"] = [_shortened_call(each, tokens_max) for each in message["tool_calls"]]
    return result


def _shortened_part(part: Any, tokens_max: int) -> Any:
    match part:
        case {"type": "text", "text": str(text)}:
            return part | {"text": shorten(text, tokens_max)}
    return part


def _shortened_call(call: Any, tokens_max: int) -> Any:
    match call:
        # A part of the arguments would not be JSON.
        case {"function": {"arguments": str(arguments)}} if text_tokens(arguments) > tokens_max:
            return call | {"function": call["function"] | {"arguments": ARGUMENTS_LEFT_OUT}}
    return call
