"""Keep the files in a tool's result out of the text that the model reads.

LangChain, and then LangGraph, turn a whole result into JSON unless each item is a block of a type that they list.
Audio and video are not among those, nor is a dict or an object with a file inside.
"""

from __future__ import annotations

import json
from typing import Any

from langchain_core.messages import BaseMessage, ToolMessage, is_data_content_block
from langchain_core.messages.tool import ToolOutputMixin
from langchain_core.tools.base import TOOL_MESSAGE_BLOCK_TYPES

from worker_agent.common.conversation.files import PDF_TYPE, UNNAMED_PDF, InlineFile, as_text, inline_file, take_files
from worker_agent.common.conversation.objects import unwrap_files
from worker_agent.runtime.llm.conversion import IMAGE_TYPES

_RECORDING_TYPES = ("audio", "video")
_OPENAI_TYPES = ("image_url", "input_audio")


def as_file_blocks(returned: Any) -> Any:
    """Return what a tool's function has returned as content blocks if it has files, and otherwise unchanged."""
    items = returned if isinstance(returned, list) else [returned]
    if any(isinstance(each, ToolOutputMixin) for each in items):  # A message or a `Command`.
        return returned
    value = unwrap_files(returned, _file_of)
    if value is None:
        return returned
    values = value if isinstance(value, list) else [value]
    return [block for each in values for block in _blocks_of(each)]


def with_file_blocks(result: Any) -> Any:
    """Return a tool's message whose JSON text has files with content blocks instead, and any other result unchanged."""
    if not isinstance(result, ToolMessage) or not isinstance(result.content, str):
        return result
    try:
        value = json.loads(result.content)
        values = value if isinstance(value, list) else [value]
        _, files = take_files(values, _file_of)
    except ValueError, RecursionError:
        return result
    if not files:
        return result
    return result.model_copy(update={"content": [block for each in values for block in _blocks_of(each)]})


def without_recordings(message: BaseMessage) -> BaseMessage:
    """Return a tool's message with a text in place of each audio or video block, and any other message unchanged."""

    def replaced(block: Any) -> Any:
        if not isinstance(block, dict) or block.get("type") not in _RECORDING_TYPES:
            return block
        file = inline_file(block)
        return _text_block(file.mark if file else block)

    if not isinstance(message, ToolMessage) or isinstance(message.content, str):
        return message
    return message.model_copy(update={"content": [replaced(each) for each in message.content]})


def _blocks_of(value: Any) -> list[dict[str, Any]]:
    if isinstance(value, dict):
        if value.get("type") in (*TOOL_MESSAGE_BLOCK_TYPES, *_RECORDING_TYPES):
            return [value]
        file = _file_of(value)
        if file:
            return [_file_block(file) or _text_block(file.mark)]
    marked, files = take_files(value, _file_of)
    return [_text_block(marked), *filter(None, map(_file_block, files))]


def _file_of(part: dict[str, Any]) -> InlineFile | None:
    file = inline_file(part)
    return file if file and (is_data_content_block(part) or part.get("type") in _OPENAI_TYPES) else None


def _file_block(file: InlineFile) -> dict[str, Any] | None:
    """Return the standard block for a file, or None if providers may refuse its type."""
    fields = {"base64": file.data, "mime_type": file.media_type}
    if file.media_type == PDF_TYPE:
        return {"type": "file", "filename": file.name or UNNAMED_PDF, **fields}
    kind = file.media_type.partition("/")[0]
    if file.media_type in IMAGE_TYPES or kind in _RECORDING_TYPES:
        return {"type": kind, **fields}
    return None


def _text_block(value: Any) -> dict[str, Any]:
    return {"type": "text", "text": as_text(value)}
