"""Move the files that are nested in a tool's JSON result to the end of that result. Pure.

Only an item of the result is sent as a file, or left out for a model that refuses it. The rest is sent as text.
"""

from __future__ import annotations

from typing import Any

from worker_agent.common.conversation.files import PDF_TYPE, InlineFile, take_nested_files
from worker_agent.runtime.llm.conversion import IMAGE_TYPES
from worker_agent.runtime.llm.messages import is_json_result


def with_lifted_files(message: dict[str, Any]) -> dict[str, Any]:
    """Return a tool's message with a mark in place of each nested file, followed by its images and PDFs."""
    if not is_json_result(message):
        return message
    content = message["content"]
    items, nested = take_nested_files(content)
    if not nested:
        return message
    sent = [_part(each) for each in nested if each.media_type in (*IMAGE_TYPES, PDF_TYPE)]
    return message | {"content": items + sent if sent or isinstance(content, list) else items[0]}


def _part(file: InlineFile) -> dict[str, Any]:
    url = f"data:{file.media_type};base64,{file.data}"
    if file.media_type == PDF_TYPE:
        return {"type": "file", "file": {"file_data": url, "filename": file.name}}
    return {"type": "image_url", "image_url": {"url": url}}
