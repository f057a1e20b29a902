"""Find the cases in which pydantic would silently read JSON as another value than the one that was written."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from dataclasses import dataclass, field, fields, is_dataclass
from functools import partial
from itertools import combinations, product, starmap
from typing import Any

from pydantic import BaseModel
from pydantic_core import PydanticCustomError, core_schema

from worker_agent.runtime.values.field_changes import plain_form

CLASS_KINDS = ("model", "dataclass", "typed-dict")
_WRITTEN_AS = {
    "str": ("bytes", "date", "datetime", "decimal", "time", "timedelta", "uuid"),
    "list": ("frozenset", "set", "tuple"),
    "dict": (),
    "int": (),
    "float": (),
    "bool": (),
}
_DEPTH_MAX = 3
_COLLECTIONS = (list, tuple, set, frozenset)


def nodes(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a core schema and all those inside it."""
    if type(schema) in (list, tuple):
        for each in schema:
            yield from nodes(each)
    elif type(schema) is dict:
        kind = schema.get("type")
        if isinstance(kind, str):
            yield schema
        # A default value is the app's data, which may look like a schema.
        yield from nodes([each for key, each in schema.items() if not kind == key == "default"])


def has_classes(schema: Any) -> bool:
    """Return whether a core schema has a model or a dataclass."""
    return any(each["type"] in ("model", "dataclass") for each in nodes(schema))


def field_paths(node: dict[str, Any]) -> dict[str, list[list[Any]]]:
    """Return where each field of a model is read from: its aliases, and then the key under which it is written."""
    paths = {}
    for name, each in node["fields"].items():
        alias = each.get("validation_alias", name)
        if isinstance(alias, str):
            paths[name] = [[alias]]
        elif isinstance(alias[0], list):  # AliasChoices
            paths[name] = list(alias)
        else:  # AliasPath
            paths[name] = [alias]
    taken = {path[0] for each in paths.values() for path in each}
    for name, each in node["fields"].items():
        written = each.get("serialization_alias", name)
        if written not in taken:
            paths[name].append([written])
    return paths


def find_ambiguity(schema: Any) -> str:
    """Describe a part of a core schema that would read JSON as the wrong value. Return "" if there is none."""
    unions = _Unions({each["ref"]: each for each in nodes(schema) if "ref" in each})
    for model in (each for each in nodes(schema) if each.get("custom_init") and not _is_installed(each["cls"])):
        if "val_json_bytes" not in model["config"] and any(each["type"] == "bytes" for each in nodes(model)):
            return f'the __init__ of {model["cls"].__name__} would get bytes as base64; set val_json_bytes="base64"'
    for union in (each for each in nodes(schema) if each["type"] == "union"):
        problem = unions.problem(unions.choices(union))
        if problem:
            return problem
    return ""


@dataclass
class _Unions:
    """Compares the members of the unions in one core schema."""

    definitions: dict[str, Any]
    _overlaps: dict[tuple[type, type], bool] = field(default_factory=dict)

    def problem(self, members: list[Any], depth: int = 0) -> str:
        """Describe two members that can look the same in JSON. Return "" if there are none."""
        if {each["type"] for each in members} >= {"bytes", "str"}:
            return "a value can be both bytes and str, which look the same in JSON; use one parameter or field for each"
        classes = {each["cls"]: each for each in members if _fields(each) is not None}
        for first, second in combinations(classes, 2):
            # An author cannot change a library's union, such as one deep inside OpenAI's `Response`.
            if not all(map(_is_installed, (first, second))) and self._overlap(classes[first], classes[second]):
                return (
                    f"{second.__name__} and {first.__name__} can look the same in JSON; "
                    f'give each a field such as `kind: Literal["{second.__name__.lower()}"]`'
                )
        for key in ("items_schema", "values_schema"):  # As in `list[Approved] | list[Denied]`.
            inner = [each[key] for each in members if type(each.get(key)) is dict]
            if len(inner) > 1 and depth < _DEPTH_MAX:
                items = [each for item in inner for each in self.choices(item)]
                problem = self.problem(items, depth + 1)
                if problem:
                    return problem
        return ""

    def choices(self, node: Any, seen: tuple[str, ...] = ()) -> list[Any]:
        """Return the alternatives of a schema, with nested unions, references and literals spread out."""
        match node:
            case (inner, _) | {"type": "default", "schema": inner} | {"type": "json-or-python", "json_schema": inner}:
                return self.choices(inner, seen)
            case {"type": "definition-ref", "schema_ref": name}:
                return [] if name in seen else self.choices(self.definitions[name], (*seen, name))
            case {"type": "nullable", "schema": inner}:
                return [{"type": "none"}, *self.choices(inner, seen)]
            case {"type": "union", "choices": members}:
                return [each for member in members for each in self.choices(member, seen)]
            case {"type": "literal", "expected": values} | {"type": "enum", "members": values}:
                return [{"type": "literal", "value": getattr(each, "value", each)} for each in values]
        return [{key: each for key, each in node.items() if key != "metadata"}]

    def _overlap(self, first: Any, second: Any) -> bool:
        """Return whether some value of `second` has JSON that `first` takes whole, and as it is."""
        if first == second or "any" in (first["type"], second["type"]):
            return True
        taken = _fields(first)
        given = _fields(second)
        if taken is None or given is None:
            kind = _json_kind(first)
            if not kind or kind != _json_kind(second):
                return False
            # Constraints and validators may tell two types apart. `check_round_trip` finds out when they do not.
            return _is_open(first) or (_is_open(second) and "value" not in first)
        pair = (first["cls"], second["cls"])
        if pair not in self._overlaps:
            self._overlaps[pair] = False  # Ends a recursion.
            self._overlaps[pair] = self._fields_overlap(taken, given)
        return self._overlaps[pair]

    def _fields_overlap(self, taken: dict[str, Any], given: dict[str, Any]) -> bool:
        if not given.keys() <= taken.keys():
            return False
        for name, schema in taken.items():
            if name in given:
                pairs = product(self.choices(schema), self.choices(given[name]))
                fits = any(starmap(self._overlap, pairs))
            else:
                fits = schema["type"] == "default"
            if not fits:
                return False
        return True


def _is_installed(kind: type) -> bool:
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")


def _json_kind(node: dict[str, Any]) -> str:
    kind = type(node["value"]).__name__ if node["type"] == "literal" else node["type"]
    return next((name for name, kinds in _WRITTEN_AS.items() if kind == name or kind in kinds), "")


def _is_open(node: dict[str, Any]) -> bool:
    """Return whether a type takes any JSON scalar of its kind, or else the empty container."""
    return node["type"] in _WRITTEN_AS and all(key in ("type", "strict") or key.endswith("_schema") for key in node)


def _fields(node: dict[str, Any]) -> dict[str, Any] | None:
    """Return the schemas of a class's fields by JSON key, or None unless they alone decide what it accepts."""
    match node:
        case {"type": "model", "schema": {"type": "model-fields", "fields": members}}:
            return {str(each.get("validation_alias", name)): each["schema"] for name, each in members.items()}
        case {"type": "dataclass", "schema": {"type": "dataclass-args", "fields": members}}:
            return {str(each.get("validation_alias", each["name"])): each["schema"] for each in members}
    return None


def forbid_unknown_fields(node: dict[str, Any]) -> dict[str, Any]:
    """Make a class refuse the fields that it lacks, unless it has its own setting for `extra`."""
    if node["type"] not in CLASS_KINDS or node.get("config", {}).get("extra_fields_behavior") in ("allow", "ignore"):
        return node
    if node["type"] == "typed-dict":
        return node if node.get("extra_behavior") == "allow" else node | {"extra_behavior": "forbid"}
    return node | {"schema": _closed(node["schema"], derived_fields(node))} if not node.get("root_model") else node


def derived_fields(node: dict[str, Any]) -> set[str]:
    """Return the fields that a dataclass writes, but sets in `__post_init__` instead of reading them."""
    is_derived = node["type"] == "dataclass" and node.get("post_init")
    return {each.name for each in fields(node["cls"]) if not each.init} if is_derived else set()


def _closed(node: dict[str, Any], derived: set[str]) -> Any:
    if node["type"] not in ("model-fields", "dataclass-args"):
        return node | {"schema": _closed(node["schema"], derived)} if "schema" in node else node
    computed = derived | {each.get("alias", each["property_name"]) for each in node.get("computed_fields", ())}
    closed: Any = node | {"extra_behavior": "forbid"}
    if not computed:
        return closed
    if node["type"] == "dataclass-args":
        return core_schema.no_info_before_validator_function(partial(_without, computed), closed)

    def drop_computed(parts: tuple[Any, dict[str, Any], set[str]]) -> Any:
        values, extra, given = parts
        unknown = extra.keys() - computed
        if unknown:
            raise PydanticCustomError("extra_forbidden", "unknown field {name}", {"name": f"{min(unknown)!r:.100}"})
        return values, None, given - computed

    return core_schema.no_info_after_validator_function(drop_computed, node | {"extra_behavior": "allow"})


def _without(keys: set[str], value: Any) -> Any:
    return {key: each for key, each in value.items() if key not in keys} if isinstance(value, dict) else value


def check_round_trip(value: Any, decode: Callable[[], Any]) -> None:
    """Raise ValueError if `decode` silently turns a model or dataclass in `value` into something else."""
    try:
        restored = decode() if _has_object(value) else None
    except Exception:  # Whoever reads the value gets this error. A validator may also need the reader's resources.
        return
    _compare(value, restored)


def _has_object(value: Any) -> bool:
    if isinstance(value, (Mapping, _COLLECTIONS)):
        return any(map(_has_object, value.values() if isinstance(value, Mapping) else value))
    return _class_of(value) is not None


def _class_of(value: Any) -> type | None:
    """Return the class of a model, without type arguments, or of a dataclass."""
    if isinstance(value, BaseModel):
        return value.__pydantic_generic_metadata__["origin"] or type(value)
    return type(value) if is_dataclass(value) else None


def _compare(value: Any, restored: Any) -> None:
    """Raise ValueError if an object anywhere in a value has come back as something else."""
    sent = _class_of(value)
    read = _class_of(restored)
    if sent and read:
        _compare_classes(sent, read)
        _compare_fields(sent, value, restored)
    else:
        for item, restored_item in _paired_items(value, restored):
            _compare(item, restored_item)


def _compare_classes(sent: type, read: type) -> None:
    is_refined = issubclass(read, sent) and _is_installed(read)
    # By name, because a script that is also imported has each class twice.
    if sent.__qualname__ != read.__qualname__ and not is_refined:
        raise ValueError(
            f"{sent.__name__} would be read as {read.__name__}; name {sent.__name__} in the annotation, and in a "
            f'union give each class a field such as `kind: Literal["{sent.__name__.lower()}"]`'
        )


def _compare_fields(kind: type, value: Any, restored: Any) -> None:
    if is_dataclass(kind):
        for each in fields(kind):
            if not each.init and getattr(value, each.name, None) != getattr(restored, each.name, None):
                raise ValueError(
                    f"{kind.__name__}.{each.name} would lose its value; remove `init=False` from the field"
                )
    names = kind.model_fields if issubclass(kind, BaseModel) else [each.name for each in fields(value)]
    for name in names:
        before = getattr(value, name, None)
        after = getattr(restored, name, None)
        _compare(before, after)
        is_changed = not _has_object(before) and before != after and plain_form(before) != plain_form(after)
        # A model may leave out or mask a field on purpose. The whole object then has the same JSON as before.
        if is_changed and plain_form(value) != plain_form(restored):
            raise ValueError(
                f"{kind.__name__}.{name} would be read as another value; its validators run again on each read, "
                "and must keep a valid value as it is"
            )


def _paired_items(value: Any, restored: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each item of a container together with what it has become."""
    if isinstance(value, Mapping) and isinstance(restored, Mapping):
        for key, item in value.items():
            yield item, restored.get(key)
    elif isinstance(value, Mapping) and _class_of(restored):
        for key, item in value.items():
            yield item, getattr(restored, str(key), None)
    elif isinstance(value, _COLLECTIONS) and isinstance(restored, _COLLECTIONS) and len(value) == len(restored):
        if not isinstance(value, Set) and not isinstance(restored, Set):
            yield from zip(value, restored, strict=True)
            return
        # The items of a set cannot be paired, so look only for a class that has become another.
        for item, restored_item in zip(_by_class(value), _by_class(restored), strict=True):
            if type(item) is not type(restored_item):
                yield item, restored_item


def _by_class(items: Collection[Any]) -> list[Any]:
    return sorted(items, key=lambda item: type(item).__name__)
