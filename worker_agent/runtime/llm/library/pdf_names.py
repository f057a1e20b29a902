"""Give the model the name of each PDF, which is its `identifier`. Pure.

Pydantic AI calls every PDF "filename.pdf" or "Document 1", so a model cannot tell which one the user means. It has no
hook for those fields, so a text before the file has the name. Unlike the fields, that works with every provider.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from pydantic_ai.messages import BinaryContent, ModelMessage, ModelRequest, ToolReturnPart, UserPromptPart

from worker_agent.common.conversation.files import NAME_CHARS_MAX, PDF_TYPE, UNNAMED_PDF, name_of_identifier


def with_pdf_names(messages: Sequence[ModelMessage]) -> list[ModelMessage]:
    """Return the messages with a text before each PDF of a user or a tool that has a name."""
    return [
        replace(each, parts=[*map(_named_part, each.parts)]) if isinstance(each, ModelRequest) else each
        for each in messages
    ]


def _named_part(part: Any) -> Any:
    if not isinstance(part, UserPromptPart | ToolReturnPart):
        return part
    items = part.content if isinstance(part.content, list | tuple) else [part.content]
    if not any(map(_pdf_name, items)):
        return part
    named: Any = []
    for item in items:
        name = _pdf_name(item)
        if name:
            named.append(f"[The PDF {json.dumps(name, ensure_ascii=False)}]")
        named.append(item)
    return replace(part, content=named)


def _pdf_name(item: object) -> str:
    if not isinstance(item, BinaryContent) or item.media_type != PDF_TYPE or item.identifier == UNNAMED_PDF:
        return ""
    return name_of_identifier(item.identifier)[-NAME_CHARS_MAX:]
