"""Make a tool call's id, name and arguments valid for every provider's API. No I/O.

A model can write a call that its own provider, or the next one, refuses to read back. The call is stored, so every
later turn of its thread would fail. Each repair depends only on the call and on those before it, so the beginning of a
prompt stays the same as turns are added.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable
from typing import Any

TOOL_NAME_CHARS_MAX = 64

_NOT_IN_TOOL_NAME = re.compile(r"[^a-zA-Z0-9_-]")
_PORTABLE_CALL_ID = re.compile(r"[a-zA-Z0-9_-]{1,40}")
"""Matches a tool call id that every API accepts. Anthropic limits the characters, and Chat Completions the length."""


def repair_calls(messages: Iterable[dict[str, Any]], used_ids: set[str]) -> None:
    """Make the tool calls in some turns' chat messages valid for every API, in place.

    Args:
        messages: Each call must have one result, and the results must be in the order of their calls.
        used_ids: The ids of the earlier calls in the prompt. The ids of these calls are added to it.
    """
    ids_without_result: list[str] = []
    for message in messages:
        if message["role"] == "tool":
            message["tool_call_id"] = ids_without_result.pop(0)
        for call in message.get("tool_calls", ()):
            call["id"] = portable_call_id(call["id"], used_ids)
            ids_without_result.append(call["id"])
            function = call["function"]
            function["name"] = valid_tool_name(function["name"])
            function["arguments"] = valid_arguments(function["arguments"])


def portable_call_id(call_id: str, used_ids: set[str]) -> str:
    """Return `call_id`, or a new id if it is in `used_ids` or an API would refuse it. Add the result to `used_ids`."""
    number = len(used_ids)
    # Some servers number the calls of each reply from 0, and Anthropic refuses an id that occurs twice.
    while call_id in used_ids or not _PORTABLE_CALL_ID.fullmatch(call_id):
        number += 1
        call_id = f"call_{number}"
    used_ids.add(call_id)
    return call_id


def valid_tool_name(name: str) -> str:
    """Return a tool name, sanitized so that every API accepts it. A model may have made up an invalid one."""
    sanitized = _NOT_IN_TOOL_NAME.sub("_", name)
    return sanitized[:TOOL_NAME_CHARS_MAX] or "unnamed"


def valid_arguments(arguments: str) -> str:
    """Return a call's arguments if they are a JSON object, and otherwise an object that quotes them."""
    if not arguments.strip():
        return "{}"
    try:
        value = _STRICT_JSON.decode(arguments)
    except ValueError, RecursionError:
        value = None
    if isinstance(value, dict):
        return arguments
    return json.dumps({"INVALID_JSON": arguments}, ensure_ascii=False)


def _parse_finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text} is not a JSON number")
    return number


_STRICT_JSON = json.JSONDecoder(parse_float=_parse_finite, parse_constant=_parse_finite)
"""Refuses NaN, Infinity and 1e999, which Python's parser accepts by default."""
