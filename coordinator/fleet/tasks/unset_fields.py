"""Tell the reader of a model's JSON which fields were never set, so that `exclude_unset` works for it too. No I/O.

The JSON itself keeps every field, because its reader may take it as a dictionary, or need the fields to choose a class.
The unset ones are listed beside it, in the form of pydantic's `exclude`: `{"patch": {"email": true}}`.
Tasks' results and state values have no room for a list, and use unset_spacing.py.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

UNSET_FIELDS = "$unset"
"""The key in a task's JSON arguments that lists the unset fields of their pydantic models."""
_SCALARS = frozenset({str, int, float, bool, type(None)})


def load_arguments(text: str) -> dict[str, Any]:
    """Return a task's arguments from their JSON text, without the list of unset fields."""
    arguments: dict[str, Any] = json.loads(text or "{}")
    arguments.pop(UNSET_FIELDS, None)
    return arguments


def is_model(value: object) -> bool:
    """Return whether a value is an instance of a pydantic model, without importing pydantic."""
    return hasattr(type(value), "model_fields_set")


def holds_default(model: Any, name: str) -> bool:
    """Return whether a model's field equals its default. A default that is new each time, such as an id, never does."""
    values = vars(model)
    default = type(model).model_fields[name].get_default(call_default_factory=True, validated_data=values)
    return (values.get(name) == default) is True  # An array does not compare to a bool.


def inner_values(value: Any) -> dict[str, Any]:
    """Return the items or fields of a value that its JSON has, by key, index or name. Scalars are left out."""
    parts: Any
    if isinstance(value, Mapping):
        parts = value.items()
    elif isinstance(value, list | tuple):
        parts = enumerate(value)
    elif is_model(value):
        fields = type(value).model_fields
        parts = [(name, each) for name, each in vars(value).items() if name in fields and not fields[name].exclude]
    elif dataclasses.is_dataclass(value):
        parts = [(each.name, getattr(value, each.name, None)) for each in dataclasses.fields(value)]
    else:
        parts = ()
    return {str(key): each for key, each in parts if type(each) not in _SCALARS}


def find_unset(value: Any, enclosing: tuple[int, ...] = ()) -> dict[str, Any]:
    """Return the unset fields of the models at any depth of a value.

    Args:
        enclosing: The ids of the objects around it. A model's serializer may hide a cycle from its JSON.
    """
    if id(value) in enclosing:
        return {}
    unset: dict[str, Any] = {}
    for key, each in inner_values(value).items():
        inner = find_unset(each, (*enclosing, id(value)))
        if inner:
            unset[key] = inner
    if is_model(value):
        unset.update({name: True for name in type(value).model_fields if name not in value.model_fields_set})
    return unset


def mark_unset(value: Any, unset: object) -> None:
    """Mark the fields in `unset`, a result of `find_unset`, as unset in a decoded value. Ignore unknown entries.

    Any caller can send the list. So a field stays set unless it holds its default, or the caller could hide a value
    from a check of `model_dump(exclude_unset=True)`.
    """
    if not isinstance(unset, dict):
        return
    for key, each in inner_values(value).items():
        if key in unset:
            mark_unset(each, unset[key])
    if is_model(value):
        for name in type(value).model_fields:
            if unset.get(name) is True and holds_default(value, name):
                value.model_fields_set.discard(name)
