"""Read the alternatives that a JSON Schema allows. Pure."""

from __future__ import annotations

from typing import Any

Schema = dict[str, Any]
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}


def options_of(schema: object) -> list[Schema]:
    """Return a schema's alternatives other than null, each with one `type`, which is None if any type fits."""
    if not isinstance(schema, dict):
        return []
    definitions = {f"#/$defs/{name}": each for name, each in schema.get("$defs", {}).items()}
    members = schema.get("anyOf", [schema])
    if "type" not in schema:
        members = schema.get("oneOf", members)
    options = []
    for member in members:
        # A member may also be the schema `true` or `false`.
        option = definitions.get(member.get("$ref", ""), member) if isinstance(member, dict) else {}
        declared = option.get("type") or _types_of_choices(option)
        types = declared if isinstance(declared, list) else [declared]
        options += [option | {"type": each} for each in types if each != "null"]
    return options


def _types_of_choices(option: Schema) -> list[str | None]:
    """Return the types of the values that an option lists, or [None] if it lists none."""
    types = [_JSON_TYPES.get(type(choice)) for choice in choices_of(option)]
    return list(dict.fromkeys(types)) or [None]


def choices_of(option: Schema) -> list[Any]:
    """Return the values that one of `options_of` lists, if any."""
    return [option["const"]] if "const" in option else list(option.get("enum", ()))
