"""Check JSON Schemas as the providers' strict modes do, and make up a value for one. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from worker_agent.testing.stand_in.request import Json

_TEXT = "stand-in"
_FORMATS = {
    "date": "2000-01-01",
    "date-time": "2000-01-01T00:00:00Z",
    "duration": "PT1S",
    "email": "stand-in@example.com",
    "hostname": "example.com",
    "ipv4": "192.0.2.1",
    "ipv6": "2001:db8::1",
    "time": "00:00:00Z",
    "uri": "https://example.com/",
    "uuid": "00000000-0000-4000-8000-000000000000",
}
_FULL_DEPTH = 6
"""Below this depth a value is as small as it can be, so that a recursive schema ends."""


def subschemas(schema: object) -> Iterator[Json]:
    """Yield a schema and all those inside it."""
    if not isinstance(schema, dict):
        return
    yield schema
    yield from subschemas(schema.get("items"))
    for keyword in ("properties", "$defs", "definitions"):
        for each in (schema.get(keyword) or {}).values():
            yield from subschemas(each)
    for keyword in ("anyOf", "oneOf", "allOf", "prefixItems"):
        for each in schema.get(keyword) or ():
            yield from subschemas(each)


def openai_problem(schema: Json, *, is_strict: bool) -> str:
    """Return why OpenAI refuses a schema, or ""."""
    if schema.get("type", None if is_strict else "object") != "object":
        return "the root must be a JSON Schema of 'type: \"object\"'."
    for each in subschemas(schema):
        if each.get("type") == "array" and "items" not in each:
            return "array schema missing items."
        if not is_strict:
            continue
        if "oneOf" in each:
            return "'oneOf' is not permitted."
        if each.get("type") == "object" and each.get("additionalProperties") is not False:
            return "'additionalProperties' is required to be supplied and to be false."
        optional = [name for name in each.get("properties", ()) if name not in each.get("required", ())]
        if optional:
            return f"'required' must include every key in properties. Missing '{optional[0]}'."
    return ""


def anthropic_problem(schema: Json) -> str:
    """Return why Anthropic refuses a schema for structured output or a strict tool, or ""."""
    for each in subschemas(schema):
        if each.get("type") == "object" and each.get("additionalProperties") is not False:
            return "For 'object' type, 'additionalProperties' must be explicitly set to false"
        for keyword in ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "maxItems"):
            if keyword in each:
                return f"For '{each.get('type')}' type, property '{keyword}' is not supported"
    return ""


def example(schema: Json) -> Any:
    """Return a value that fits a schema. A string's `pattern` is met only by the schema's own example or default."""
    return _example(schema, schema, 0)


def _example(schema: Json | bool, root: Json, depth: int) -> Any:
    if isinstance(schema, bool):
        return _TEXT
    if "const" in schema:
        return schema["const"]
    for keyword in ("enum", "examples"):
        if schema.get(keyword):
            return schema[keyword][0]
    if schema.get("default") is not None:
        return schema["default"]
    if "$ref" in schema:
        target = root
        for name in schema["$ref"].split("/")[1:]:
            target = target[name]
        return _example(target, root, depth)

    is_deep = depth >= _FULL_DEPTH
    options = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf")
    if isinstance(schema.get("type"), list):
        options = [schema | {"type": name} for name in schema["type"]]
    if options:
        leaves = [each for each in options if each.get("type") not in (None, "object", "array")]
        return _example(leaves[0] if is_deep and leaves else options[0], root, depth)

    # Gemini's own dialect has the types in upper case.
    match schema.get("type", "object" if "properties" in schema else "string").lower():
        case "object":
            properties = schema.get("properties") or {}
            names = schema.get("required", []) if is_deep else [*properties, *schema.get("required", [])]
            return {name: _example(properties.get(name, True), root, depth + 1) for name in dict.fromkeys(names)}
        case "array":
            count = max(int(schema.get("minItems", 0)), 0 if is_deep or schema.get("maxItems") == 0 else 1)
            items = schema.get("prefixItems") or [schema.get("items", True)] * count
            return [_example(each, root, depth + 1) for each in items]
        case "integer" | "number":
            return _number(schema)
        case "boolean":
            return False
        case "null":
            return None
        case _:
            text = _FORMATS.get(schema.get("format", ""), _TEXT)
            return text.ljust(int(schema.get("minLength", 0)), ".")[: int(schema.get("maxLength", 1_000_000))]


def _number(schema: Json) -> float:
    """Return the whole number or multiple that is nearest to zero, or else the middle of the range."""
    step = schema.get("multipleOf", 1)
    low: Any = schema.get("minimum", schema.get("exclusiveMinimum", -math.inf))
    high: Any = schema.get("maximum", schema.get("exclusiveMaximum", math.inf))
    excluded = (schema.get("exclusiveMinimum"), schema.get("exclusiveMaximum"))
    nearest = round(min(max(0, low), high) / step) * step
    candidates = (nearest, nearest + step, nearest - step)
    fitting: list[float] = [each for each in candidates if low <= each <= high and each not in excluded]
    return fitting[0] if fitting else (low + high) / 2
