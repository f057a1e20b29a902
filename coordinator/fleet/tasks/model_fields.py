"""Look at the fields of pydantic models and dataclasses, without importing pydantic. Pure."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from typing import Any

from coordinator.fleet.tasks.payloads import to_json, to_plain

SCALARS = frozenset({str, int, float, bool, type(None)})
_EMPTY_FACTORIES = (list, dict, set, frozenset, tuple)


def is_model(value: object) -> bool:
    """Return whether a value is an instance of a pydantic model."""
    return hasattr(type(value), "model_fields_set")


def is_root_model(value: object) -> bool:
    """Return whether a value is a pydantic `RootModel`, whose JSON is that of its `root`."""
    return getattr(type(value), "__pydantic_root_model__", False)


def has_fields(value: object) -> bool:
    """Return whether a value is an instance of a dataclass or a pydantic model."""
    return hasattr(type(value), "__dataclass_fields__") or hasattr(type(value), "__pydantic_fields__")


def holds_default(owner: Any, name: str, *, is_exact: bool = False) -> bool:
    """Return whether a field equals its default. A default that is new each time, such as an id, never does.

    Args:
        owner: A model, or with `is_exact` also a dataclass.
        is_exact: Also compare the types, and call no factory of the app, which may count or draw a random number.
            A step's digest needs that. A value that was read from JSON does not: a default of 0 may have become 0.0.
    """
    pydantic_field = getattr(type(owner), "__pydantic_fields__", {}).get(name)
    declaration = pydantic_field or owner.__dataclass_fields__[name]
    # A deprecated field warns when it is read as an attribute.
    value = vars(owner).get(name) if pydantic_field and hasattr(owner, "__dict__") else getattr(owner, name, None)
    if is_exact:
        factory = declaration.default_factory
        default = factory() if factory in _EMPTY_FACTORIES else declaration.default
        if type(value) is not type(default):
            return False
    else:
        default = declaration.get_default(call_default_factory=True, validated_data=vars(owner))
    try:
        return (value == default) is True  # An array does not compare to a bool.
    except ValueError:  # Arrays of different shapes do not compare at all.
        return False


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


def inner_values(value: Any, *, by_name: bool = False) -> dict[str, Any]:
    """Return the items or fields of a value by their keys or indexes in its JSON. Scalars are left out.

    Args:
        by_name: Use the names of fields in place of their aliases, and `str` of a dictionary's keys.
    """
    if isinstance(value, Mapping):
        key_of = str if by_name else item_key
        return {key_of(key): each for key, each in value.items() if type(each) not in SCALARS}
    if isinstance(value, set | frozenset) and not SCALARS.issuperset(map(type, value)):
        value = in_json_order(value)
    if isinstance(value, list | tuple | deque):
        return {str(index): each for index, each in enumerate(value) if type(each) not in SCALARS}
    fields = {name: each for name, each in field_values(value).items() if type(each) not in SCALARS}
    return fields if by_name else {field_keys(value, name)[0]: each for name, each in fields.items()}
