"""Keep the files in a function tool's output out of the text that the model reads. Pure.

The SDK sends files only if each item of the output is one of its own types. Any other output becomes `str(output)`.
"""

from __future__ import annotations

from typing import Any

from agents import FunctionTool, ItemHelpers, ToolOutputText

from worker_agent.common.conversation.files import InlineFile, as_text, inline_file, take_files
from worker_agent.common.conversation.objects import is_named_tuple, unwrap_files
from worker_agent.integrations.openai_agents.mcp_files import output_item

_as_structured = ItemHelpers._maybe_get_output_as_structured_function_output


def with_structured_files(tool: FunctionTool, output: Any) -> Any:
    """Return an output that mixes files with other values as a list of the SDK's items, and any other unchanged."""
    if tool.output_json_schema or ItemHelpers._convert_tool_output_as_structured(output):
        return output
    values = output if isinstance(output, list | tuple) and not is_named_tuple(output) else [output]
    items = []
    has_files = False
    for value in values:
        structured = _as_structured(value)
        if structured:
            items.append(structured.model_dump(exclude_none=True))
            has_files = has_files or not isinstance(structured, ToolOutputText)
            continue
        marked, files = take_files(unwrap_files(value, _file_of), _file_of)
        items.append({"type": "text", "text": as_text(marked) if files else str(value)})
        items += [item for item in map(output_item, files) if item["type"] != "text"]  # Its mark is in the text.
        has_files = has_files or bool(files)
    return items if has_files else output


def _file_of(part: dict[str, Any]) -> InlineFile | None:
    file = inline_file(part)
    return file if file and _as_structured(part) else None
