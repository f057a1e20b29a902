"""What a program may send to Anthropic's Messages API. Pure."""

from __future__ import annotations

import re

from worker_agent.runtime.llm.proxy.checks import SEND_INLINE, Json, objects, parts, refuse

MESSAGES_FIELDS = frozenset(
    {"model", "system", "messages", "max_tokens", "stream", "metadata", "tools", "tool_choice"}
    | {"temperature", "top_p", "top_k", "stop_sequences", "thinking", "output_config", "output_format"}
    | {"cache_control", "context_management", "compaction"}
)

_LOCAL_TOOL = re.compile(r"custom|(?:bash|text_editor|computer|memory)_\d{8}")
"""The types of the tools that the program runs itself. Anthropic runs all others."""


def check_conversation(fields: Json) -> None:
    """Check a request for a message, or for its count of tokens. Raises CallRefused."""
    for tool in objects(fields.get("tools", []), "tools"):
        _check_tool(tool)
    _check_content(fields.get("system"))
    for message in objects(fields.get("messages", []), "messages"):
        _check_content(message.get("content"))


def _check_tool(tool: object) -> None:
    kind = (tool.get("type") or "custom") if isinstance(tool, dict) else None
    if not isinstance(kind, str) or not _LOCAL_TOOL.fullmatch(kind):
        refuse(f"a tool of type {kind!r:.80}", "use tools that the program runs")


def _check_content(content: object) -> None:
    for block in parts(content, "content"):
        _check_block(block)


def _check_block(block: Json) -> None:
    match block.get("type"):
        case "text" | "thinking" | "redacted_thinking" | "tool_use" | "tool_reference":
            pass
        case "tool_result" | "search_result":
            _check_content(block.get("content"))
        case "image" | "document":
            _check_source(block.get("source"))
        case "tool_addition" | "tool_removal":
            _check_tool_change(block.get("tool"))
        case "compaction":
            _check_content(block.get("tool_changes"))
        case kind:
            refuse(f"content of type {kind!r:.80}", SEND_INLINE)


def _check_source(source: object) -> None:
    match source:
        case {"type": "base64" | "text"}:
            pass
        case {"type": "content", "content": content}:
            _check_content(content)
        case _:
            refuse("a source that is a URL or a file id", SEND_INLINE)


def _check_tool_change(tool: object) -> None:
    """Check a tool that is added or removed in the middle of the conversation."""
    match tool:
        case {"type": "tool_reference"}:
            pass
        case {"type": "tool_definition", "definition": definition}:
            _check_tool(definition)
        case _:
            refuse("a tool of an MCP server", "use tools that the program runs")
