"""Move the files that are nested in a tool's result to the end of that result. Pure.

Pydantic AI sends a file only if it is the result, or an item of it. One inside a dict or a model becomes base64 text.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pydantic_ai import messages as parts

from worker_agent.common.conversation.files import PDF_TYPE, InlineFile, inline_file, take_nested_files
from worker_agent.runtime.llm.conversion import IMAGE_TYPES


def lift_files(content: Any, *, takes_recordings: bool = False) -> Any:
    """Return a result in JSON with a mark in place of each nested file, followed by the files that a model takes.

    A result without nested files is returned as the same object.
    """
    items, nested = take_nested_files(content, _file_of)
    if not nested:
        return content
    sent = [binary_part(each) for each in nested if _is_sent(each, takes_recordings=takes_recordings)]
    return items + sent if sent or isinstance(content, list) else items[0]


def with_lifted_files(message: parts.ModelMessage, *, takes_recordings: bool) -> parts.ModelMessage:
    """Return a message whose tool results have passed through `lift_files`."""

    def lifted(part: parts.ModelRequestPart) -> parts.ModelRequestPart:
        if not isinstance(part, parts.ToolReturnPart) or part.tool_kind or isinstance(part.content, str):
            return part
        content = parts.tool_return_ta.dump_python(part.content, mode="json", by_alias=True)
        edited = lift_files(content, takes_recordings=takes_recordings)
        if edited is content:
            return part
        restored: Any = parts.tool_return_content_ta.validate_python(edited)
        return replace(part, content=restored)

    if not isinstance(message, parts.ModelRequest):
        return message
    return replace(message, parts=[lifted(each) for each in message.parts])


def binary_part(file: InlineFile) -> dict[str, Any]:
    """Return a file as the JSON of a `BinaryContent`."""
    return {"kind": "binary", "data": file.data, "media_type": file.media_type, "identifier": file.name or None}


def _file_of(part: object) -> InlineFile | None:
    """Return the file of one of Pydantic AI's own parts. Any other dict is the tool's data."""
    return inline_file(part) if isinstance(part, dict) and "type" not in part else None


def _is_sent(file: InlineFile, *, takes_recordings: bool) -> bool:
    if file.media_type.startswith(("audio/", "video/")):
        return takes_recordings
    return file.media_type in (*IMAGE_TYPES, PDF_TYPE)
