"""Find the cases in which pydantic would silently read JSON as another value than the one that was written."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Any


def nodes(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a core schema and all those inside it."""
    if type(schema) in (list, tuple):
        for each in schema:
            yield from nodes(each)
    elif type(schema) is dict:
        if isinstance(kind := schema.get("type"), str):
            yield schema
        yield from nodes([each for key, each in schema.items() if not kind == key == "default"])


def union_problem(schema: Any) -> str:
    """Describe a union in a core schema in which one class takes the JSON of a later one. Return "" if none does."""
    definitions = {each["ref"]: each for each in nodes(schema) if "ref" in each}

    def choices(node: Any, seen: tuple[str, ...] = ()) -> list[Any]:
        match node:
            case (inner, _) | {"type": "default", "schema": inner}:
                return choices(inner, seen)
            case {"type": "definition-ref", "schema_ref": name}:
                return [] if name in seen else choices(definitions[name], (*seen, name))
            case {"type": "nullable", "schema": inner}:
                return [{"type": "none"}, *choices(inner, seen)]
            case {"type": "union", "choices": members}:
                return [each for member in members for each in choices(member, seen)]
            case {"type": "literal", "expected": values}:
                return [{"type": "literal", "expected": [each]} for each in values]
        return [{key: each for key, each in node.items() if key != "metadata"}]

    def takes(first: dict[str, Any], second: dict[str, Any]) -> bool:
        return second.keys() <= first.keys() and all(
            any(each in choices(field) for each in choices(second[name]))
            if name in second
            else field["type"] == "default"
            for name, field in first.items()
        )

    for union in (each for each in nodes(schema) if each["type"] == "union"):
        classes = {each["cls"]: fields for each in choices(union) if (fields := _fields(each)) is not None}
        for first, second in combinations(classes, 2):
            if takes(classes[first], classes[second]):
                return (
                    f"{second.__name__} would be read as {first.__name__}, because they look the same in JSON; "
                    f'give each a field such as `kind: Literal["{second.__name__.lower()}"]`'
                )
    return ""


def _fields(node: dict[str, Any]) -> dict[str, Any] | None:
    """Return the schemas of a class's fields by JSON key, or None unless they alone decide what it accepts."""
    match node:
        case {"type": "model", "schema": {"type": "model-fields", "fields": fields}}:
            return {str(each.get("validation_alias", name)): each["schema"] for name, each in fields.items()}
        case {"type": "dataclass", "schema": {"type": "dataclass-args", "fields": fields}}:
            return {str(each.get("validation_alias", each["name"])): each["schema"] for each in fields}
    return None


def check_renames(stored: Any, restored: Any) -> None:
    """Raise ValueError if an object in plain JSON has both lost a value and gained a field. Either alone is fine."""
    if isinstance(stored, list) and isinstance(restored, list):
        for pair in zip(stored, restored, strict=False):
            check_renames(*pair)
    elif isinstance(stored, dict) and isinstance(restored, dict):
        gained, lost = {key: value for key, value in restored.items() if key not in stored}, []
        for key in sorted(stored.keys() - restored.keys()):
            if aliases := [name for name, value in gained.items() if value == stored[key]]:
                del gained[aliases[0]]
            else:
                lost.append(key)
        if lost and gained:
            raise ValueError(f"it has the field {lost[0]!r:.100} instead of {min(gained)!r:.100}")
        for key in stored.keys() & restored.keys():
            check_renames(stored[key], restored[key])
