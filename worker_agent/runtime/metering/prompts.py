"""Choose what the journal keeps of prompts. Pure.

Each request repeats the whole conversation, so storing it all would grow with the square of its length. A record
therefore refers to an earlier call of the attempt for the messages that both start with. Of the rest it keeps a bounded
number: the first, which usually holds the instructions, and the latest. The others are in earlier turns' records.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from coordinator.features.tasks.model_calls import ModelCall, ModelMessage
from worker_agent.runtime.metering.call import ModelRequest

MESSAGES_MAX = 20
LABEL_CHARS_MAX = 500
ATTACHMENT_TYPES = ("image_url", "input_audio", "file", "input_image", "input_file", "image", "document")


class PromptRecorder:
    """The prompts of one attempt."""

    def __init__(self, prompt_chars_max: int) -> None:
        self._chars_max = prompt_chars_max
        self._count = 0
        self._prefixes: dict[int, int] = {}
        """The number of the first call whose prompt started with some messages, by their hash."""

    def describe(self, request: ModelRequest) -> tuple[ModelCall, list[int]]:
        """Return the record of a new call without its outcome, and what to `remember` once that is stored."""
        self._count += 1
        messages = [ModelMessage(cut(str(each.get("role")), 40), message_text(each)) for each in request.messages]
        prefixes = [0]
        for message in messages:
            prefixes.append(hash((prefixes[-1], message)))
        # The last message is always stored, so that every record shows what was asked.
        repeated = next((count for count in range(len(messages) - 1, 0, -1) if prefixes[count] in self._prefixes), 0)
        record = ModelCall(
            self._count,
            request.operation,
            request.model,
            cut(_parameters_text(request.parameters), LABEL_CHARS_MAX),
            repeated,
            self._prefixes.get(prefixes[repeated], 0),
            self._fit(messages[repeated:]),
        )
        return record, prefixes[repeated + 1 :]

    def remember(self, number: int, prefixes: list[int]) -> None:
        """Let later records refer to a call."""
        for prefix in prefixes:
            self._prefixes.setdefault(prefix, number)

    def _fit(self, messages: list[ModelMessage]) -> list[ModelMessage]:
        if not self._chars_max:
            return [ModelMessage("omitted", f"{len(messages):,} messages")]
        omitted = max(0, len(messages) - MESSAGES_MAX)
        kept = messages[:1] + messages[1 + omitted :]
        # Short messages stay whole, and the long ones share what is left.
        left = share = self._chars_max
        for index, chars in enumerate(sorted(len(each.text) for each in kept)):
            if chars > (share := left // (len(kept) - index)):
                break
            left -= chars
        kept = [ModelMessage(each.role, cut(each.text, share)) for each in kept]
        return [kept[0], ModelMessage("omitted", f"{omitted:,} messages"), *kept[1:]] if omitted else kept


def cut(text: str, chars_max: int) -> str:
    """Return valid Unicode that has the start and the end of a text, and says how much is missing between them."""
    if (excess := len(text) - chars_max) > 0:
        text = f"{text[: chars_max // 2]}[... {excess:,} characters ...]{text[chars_max // 2 + excess :]}"
    return text.encode(errors="replace").decode()


def message_text(message: Mapping[str, Any]) -> str:
    """Return the content and the tool calls of a message as lines."""
    parts = [
        part
        for value in (message.get("content"), message.get("tool_calls"))
        for part in (value if isinstance(value, list) else [value])
    ]
    return "\n".join(_part_text(part) for part in parts if part)


def _part_text(part: object) -> str:
    match part:
        case str(text) | {"text": str(text)}:
            return text
        case {"function": {"name": name, "arguments": arguments}}:
            return f"{name}({arguments})"
        case {"type": "function_call" | "tool_use", "name": name, **rest}:
            return f"{name}({rest.get('arguments') or json.dumps(rest.get('input'), ensure_ascii=False)})"
        case {"type": kind} if kind in ATTACHMENT_TYPES:
            return f"[{kind}]"
    return json.dumps(part, ensure_ascii=False)


def _parameters_text(parameters: Mapping[str, Any]) -> str:
    def value_text(value: object) -> str:
        match value:
            case {"function": {"name": name}} | {"name": name}:
                return str(name)
            case list():
                return ",".join(map(value_text, value))
        return cut(json.dumps(value, ensure_ascii=False), LABEL_CHARS_MAX // 5)

    return " ".join(f"{name}={value_text(value)}" for name, value in parameters.items())
