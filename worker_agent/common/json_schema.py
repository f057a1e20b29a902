"""Read the alternatives that a JSON Schema allows. Pure."""

from __future__ import annotations

from typing import Any

Schema = dict[str, Any]


def options_of(schema: object) -> list[Schema]:
    """Return a schema's alternatives other than null, each with one `type`, which is None if it is not declared."""
    if not isinstance(schema, dict):
        return []
    definitions = {f"#/$defs/{name}": each for name, each in schema.get("$defs", {}).items()}
    options = []
    for member in schema.get("anyOf", [schema]):
        # A member may also be the schema `true` or `false`.
        option = definitions.get(member.get("$ref", ""), member) if isinstance(member, dict) else {}
        declared = option.get("type")
        types = declared if isinstance(declared, list) else [declared]
        options += [option | {"type": each} for each in types if each != "null"]
    return options


def choices_of(option: Schema) -> list[Any]:
    """Return the values that one of `options_of` lists, if any."""
    return [option["const"]] if "const" in option else list(option.get("enum", ()))
