"""Read the content of a message as text, in the format of any provider. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from worker_agent.common.conversation.files import inline_file

_FILE_TYPES = ("image", "image_url", "input_image", "file", "input_file", "audio", "input_audio", "video")


class CallPart(NamedTuple):
    """A tool call in a message."""

    name: str
    arguments: str
    """The call's arguments as JSON text, which is invalid if the model has made a mistake."""


def is_file(part: object) -> bool:
    """Return whether a part of a message is a file, for any provider or framework."""
    if not isinstance(part, dict) or "role" in part:
        return False
    kind = part.get("type")
    is_anthropic_document = kind == "document" and "source" in part
    return kind in _FILE_TYPES or is_anthropic_document or part.get("kind") == "binary" or bool(inline_file(part))


def message_text(message: Mapping[str, Any]) -> str:
    """Return the content and the tool calls of a message as lines."""
    return "\n".join(map(part_text, content_parts(message)))


def content_parts(message: Mapping[str, Any]) -> list[object]:
    """Return the texts, files, tool calls and results of a message, without the empty ones."""
    parts: list[object] = []
    for name in ("content", "tool_calls"):
        value = message.get(name)
        parts += value if isinstance(value, list) else [value]
    return [part for part in parts if part]


def tool_call_of(part: object) -> CallPart | None:
    """Return a part as a tool call, if it is one."""
    match part:
        case {"function": {"name": name, "arguments": arguments}}:
            return CallPart(str(name), str(arguments))
        case {"type": "function_call" | "tool_use", "name": name, **rest}:
            arguments = rest.get("arguments") or json.dumps(rest.get("input"), ensure_ascii=False)
            return CallPart(str(name), str(arguments))
        case {"functionCall": {"name": name, **rest}}:
            return CallPart(str(name), json.dumps(rest.get("args", {}), ensure_ascii=False))
    return None


def part_text(part: object) -> str:
    """Return one part of a message as text. A file becomes a placeholder with its type, such as "[image]"."""
    match part:
        case str(text) | {"text": str(text)}:
            return text
        case {"type": "tool_result", "content": result} | {"type": "function_call_output", "output": result}:
            return message_text({"content": result})
        case {"functionResponse": {"response": {"return_value": str(text)}}}:
            return text
        case {"type": kind} if is_file(part):
            return f"[{kind}]"
    call = tool_call_of(part)
    return f"{call.name}({call.arguments})" if call else json.dumps(part, ensure_ascii=False)
