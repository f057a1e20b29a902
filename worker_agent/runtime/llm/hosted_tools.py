"""Tell from a request whether its provider would go on acting after a stop. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_CALLERS_TOOLS = (
    "function",
    "custom",
    "namespace",
    "computer",
    "local_shell",
    "apply_patch",
    "bash_",
    "text_editor_",
    "memory_",
)
"""The `type` prefixes of the tools that the caller runs, as opposed to those that the provider runs."""
_SEARCH_TOOLS = ("web_search", "web_fetch", "file_search", "tool_search")
"""The same for the provider's tools that only read."""
_PASSIVE_GEMINI_TOOLS = {"functiondeclarations", "googlesearch", "filesearch", "urlcontext"}


def may_act(body: Mapping[str, Any]) -> bool:
    """Return whether the provider may run a tool that changes something, such as that of an MCP server."""
    if body.get("mcp_servers"):
        return True
    tools = body.get("tools")
    return isinstance(tools, list) and not all(map(_is_passive, tools))


def _is_passive(tool: object) -> bool:
    match tool:
        case {"type": str(kind)}:
            return kind.startswith(_CALLERS_TOOLS + _SEARCH_TOOLS)
        case {"name": _}:  # Anthropic's functions need no type.
            return True
        case dict():  # Gemini has a field for each kind of tool, in either of two spellings.
            return {name.replace("_", "").lower() for name in tool} <= _PASSIVE_GEMINI_TOOLS
    return False
