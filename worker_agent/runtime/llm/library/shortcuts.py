"""Spare the libraries work that they would repeat for every request. The request stays the same, byte for byte.

Both functions replace a public method of one object that we have created, and never of its class.
"""

from __future__ import annotations

from dataclasses import replace
from functools import wraps
from typing import Any, NamedTuple

import msgspec
from cachetools import LRUCache
from pydantic_ai.models import Model, ModelRequestParameters
from pydantic_ai.tools import ToolDefinition

_LONG_FIELDS = ("messages", "input", "tools")
SCHEMAS_MAX = 512


def skip_type_walk(resource: Any) -> None:
    """Make a resource of OpenAI's client pass its long lists as `extra_body`.

    Otherwise the client compares each item with every type that it could have, which changes nothing in plain JSON.
    """
    create = resource.create

    @wraps(create)
    async def create_directly(**fields: Any) -> Any:
        moved = {}
        for name in _LONG_FIELDS:
            if isinstance(fields.get(name), list) and _encode(fields[name]):
                moved[name] = fields[name]
                fields[name] = []
        fields["extra_body"] = {**moved, **(fields.get("extra_body") or {})}
        return await create(**fields)

    resource.create = create_directly


class _Schema(NamedTuple):
    json: bytes
    """A tool's parameter schema as encoded JSON, so that no request can mutate the cached value."""
    is_strict: bool | None


def cache_tool_schemas(model: Model) -> None:
    """Make a model translate each tool's schema into its provider's dialect only once."""
    customize = model.customize_request_parameters
    translated: LRUCache[_Schema, _Schema] = LRUCache(SCHEMAS_MAX)

    def translate(tool: ToolDefinition) -> ToolDefinition:
        original = _Schema(_encode(tool.parameters_json_schema), tool.strict)
        known = translated.get(original)
        if known:
            return replace(tool, parameters_json_schema=msgspec.json.decode(known.json), strict=known.is_strict)
        [result] = customize(ModelRequestParameters(function_tools=[tool])).function_tools
        if original.json:
            translated[original] = _Schema(_encode(result.parameters_json_schema), result.strict)
        return result

    def customize_with_cache(model_request_parameters: ModelRequestParameters) -> ModelRequestParameters:
        tools = model_request_parameters.function_tools
        without_tools = customize(replace(model_request_parameters, function_tools=[]))
        return replace(without_tools, function_tools=[translate(each) for each in tools])

    model.customize_request_parameters = customize_with_cache  # type: ignore[method-assign]


def _encode(value: object) -> bytes:
    """Return a value as JSON, or nothing if it holds an object that only the library understands."""
    try:
        return msgspec.json.encode(value)
    except TypeError, ValueError, RecursionError:
        return b""
