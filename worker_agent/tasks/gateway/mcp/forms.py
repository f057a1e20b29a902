"""Ask for an answer with a JSON Schema in an MCP form, whose fields can only be strings, numbers and booleans. Pure.

An object with such properties is the form itself, and one such value is its field `answer`. Any other answer is typed
into that field as JSON.
"""

from __future__ import annotations

import json
from typing import Any

from coordinator.fleet.tasks.waits import parse_value
from worker_agent.common.json_schema import Schema, choices_of, options_of

_FIELD_TYPES = ("string", "number", "integer", "boolean")
_FIELD_KEYWORDS = ("type", "title", "description", "minimum", "maximum", "minLength", "maxLength")


def form_for(schema_text: str) -> Schema:
    """Return the `requestedSchema` for an answer's schema."""
    schema = json.loads(schema_text or "{}")
    as_json = {"type": "string", "title": "Answer", "description": f"JSON that fits {schema_text or 'the question'}"}
    field = _field(schema) or as_json
    return _object_form(schema) or {"type": "object", "properties": {"answer": field}, "required": ["answer"]}


def read_form(schema_text: str, fields: dict[str, Any]) -> object:
    """Return the answer in the filled fields of `form_for`. Raises InvalidRequest."""
    schema = json.loads(schema_text or "{}")
    if _object_form(schema):
        return fields
    if _field(schema):
        return fields.get("answer")
    return parse_value(str(fields.get("answer", "")))


def _object_form(schema: Schema) -> Schema | None:
    match options_of(schema):
        case [{"type": "object", "properties": dict(properties)} as option] if properties:
            definitions = {"$defs": schema.get("$defs", {})}
            fields = {name: isinstance(each, dict) and _field(each | definitions) for name, each in properties.items()}
            if all(fields.values()):
                return {"type": "object", "properties": fields, "required": option.get("required", [])}
    return None


def _field(schema: Schema) -> Schema | None:
    options = options_of(schema)
    if len(options) != 1 or options[0]["type"] not in _FIELD_TYPES:
        return None
    [option] = options
    field = {keyword: value for keyword, value in (schema | option).items() if keyword in _FIELD_KEYWORDS}
    if option["type"] == "string" and choices_of(option):
        field["enum"] = choices_of(option)
    return field
