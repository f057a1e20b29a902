"""Tell from a request what its provider may bill without showing it. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

_REASONS_ONLY_IF_ASKED = re.compile(r"gpt-[34]|claude-(?:[a-z]+-)?[34]|gemini-(?:1\.|2\.0)")
"""Matches the names of models that do not reason unless the request asks for it.

They are past generations, so the pattern needs no updates. Any other model may reason by default.
"""
_REASONING_FIELDS = ("reasoning_effort", "reasoning", "thinking")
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


def may_reason(body: Mapping[str, Any]) -> bool:
    """Return False only if a request rules reasoning out."""
    match body:
        case {"reasoning_effort": "none"} | {"reasoning": {"effort": "none"}} | {"thinking": {"type": "disabled"}}:
            return False
    is_asked = any(body.get(name) for name in _REASONING_FIELDS)
    return is_asked or not _REASONS_ONLY_IF_ASKED.search(str(body.get("model")))


def uses_providers_tools(body: Mapping[str, Any]) -> bool:
    """Return whether the provider may run tools itself. They would go on acting and costing after a stop."""
    if body.get("mcp_servers") or body.get("web_search_options") is not None:
        return True
    tools = body.get("tools")
    return isinstance(tools, list) and not all(map(_is_run_by_caller, tools))


def _is_run_by_caller(tool: object) -> bool:
    match tool:
        case {"type": str(kind)}:
            return kind.startswith(_CALLERS_TOOLS)
        case {"name": _}:  # Anthropic's functions need no type.
            return True
        case dict():  # Gemini has a field for each kind of tool.
            return tool.keys() <= {"functionDeclarations", "function_declarations"}
    return False
