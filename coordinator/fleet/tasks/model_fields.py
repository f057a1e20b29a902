"""Look at the fields of pydantic models and dataclasses, without importing pydantic. Pure."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from typing import Any

from coordinator.fleet.tasks.payloads import to_json, to_plain

SCALARS = frozenset({str, int, float, bool, type(None)})


def is_model(value: object) -> bool:
    """Return whether a value is an instance of a pydantic model."""
    return hasattr(type(value), "model_fields_set")


def is_root_model(value: object) -> bool:
    """Return whether a value is a pydantic `RootModel`, whose JSON is that of its `root`."""
    return getattr(type(value), "__pydantic_root_model__", False)


def holds_default(model: Any, name: str) -> bool:
    """Return whether a model's field equals its default. A default that is new each time, such as an id, never does."""
    values = vars(model)
    default = type(model).model_fields[name].get_default(call_default_factory=True, validated_data=values)
    return (values.get(name) == default) is True  # An array does not compare to a bool.


def field_values(value: Any) -> dict[str, Any]:
    """Return the fields of a model or a dataclass that its JSON has, by name. Anything else has none."""
    if is_model(value):
        fields = type(value).model_fields
        return {name: each for name, each in vars(value).items() if name in fields and not fields[name].exclude}
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    return {}


def field_keys(owner: object, name: str) -> list[str]:
    """Return the JSON key under which a field is written, followed by the others that it may have been stored under."""
    declaration = getattr(type(owner), "__pydantic_fields__", {}).get(name)
    if declaration is None:
        return [name]
    alias = declaration.validation_alias
    keys = [declaration.serialization_alias, name, *getattr(alias, "choices", [alias])]
    return [key for key in keys if isinstance(key, str)]


def item_key(key: object) -> str:
    """Return a dictionary's key as its JSON has it."""
    if type(key) is str:
        return key
    plain = to_plain(key, converts_keys=True, unknown=str)
    return plain if isinstance(plain, str) else to_json(plain)


def in_json_order(members: set[Any] | frozenset[Any]) -> list[Any]:
    """Return the members of a set in the order of its JSON."""
    return sorted(members, key=lambda each: to_json(to_plain(each, converts_keys=True, unknown=str)))


def inner_values(value: Any) -> dict[str, Any]:
    """Return the items or fields of a value by their keys or indexes in its JSON. Scalars are left out."""
    if isinstance(value, Mapping):
        return {item_key(key): each for key, each in value.items() if type(each) not in SCALARS}
    if isinstance(value, set | frozenset) and not SCALARS.issuperset(map(type, value)):
        value = in_json_order(value)
    if isinstance(value, list | tuple | deque):
        return {str(index): each for index, each in enumerate(value) if type(each) not in SCALARS}
    fields = field_values(value)
    return {field_keys(value, name)[0]: each for name, each in fields.items() if type(each) not in SCALARS}
