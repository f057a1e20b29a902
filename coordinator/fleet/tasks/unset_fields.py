"""Tell the reader of a model's JSON which fields were never set, so that `exclude_unset` works for it too. No I/O.

The JSON itself keeps every field, because its reader may take it as a dictionary, or need the fields to choose a class.
The unset ones are listed beside it by their keys, in the form of pydantic's `exclude`: `{"patch": {"email": true}}`.

    The list of     is in
    arguments       their key `UNSET_FIELDS`; see arguments.py
    a step's result its shape; see worker_agent/runtime/values/shapes.py
    a task's result the task's record
    a signal        a field of the signal
    a state value   its row; see coordinator/common/model/unset_lists.py

A reader without a type gets a `ModelDict`, so the list also survives code that only passes a value on.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from coordinator.common.model.unset_lists import LISTS_VERSION_MIN, MARK, join_unset, split_unset
from coordinator.fleet.tasks.model_fields import (
    SCALARS,
    field_keys,
    field_values,
    holds_default,
    in_json_order,
    inner_values,
    is_model,
    is_root_model,
    item_key,
)
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_spacing import SPACED_KEY_END, read_spacing, write_spacing

UNSET_FIELDS = "$unset"
"""The key in a task's JSON arguments that lists the unset fields of their pydantic models."""


class ModelDict(dict[str, Any]):
    """A model's JSON as a dictionary, which knows the fields that were unset. Assigning to one sets it."""

    def __init__(self, fields: Any = (), unset_keys: Iterable[str] = ()) -> None:
        super().__init__(fields)
        self.unset_keys = set(unset_keys)

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self.unset_keys.discard(key)

    def update(self, *other: Any, **fields: Any) -> None:
        """Assign to several keys."""
        for key, value in dict(*other, **fields).items():
            self[key] = value

    def copy(self) -> ModelDict:
        """Return a shallow copy."""
        return ModelDict(self, self.unset_keys)

    def __ior__(self, other: Any) -> ModelDict:  # type: ignore[override]
        self.update(other)
        return self

    def __or__(self, other: Any) -> ModelDict:  # type: ignore[override]
        return self.copy().__ior__(other)

    def __reduce__(self) -> tuple[Any, ...]:
        return ModelDict, (dict(self), self.unset_keys)  # By default, a copy would assign to every key.


def load_arguments(text: str) -> dict[str, Any]:
    """Return a task's arguments from their JSON text, without the list of unset fields."""
    arguments: dict[str, Any] = json.loads(text or "{}")
    arguments.pop(UNSET_FIELDS, None)
    return arguments


def add_to_arguments(text: str, unset: dict[str, Any]) -> str:
    """Return a task's JSON arguments with the list of their unset fields."""
    return to_json(json.loads(text) | {UNSET_FIELDS: unset}) if unset else text


def with_unset(text: str, unset: dict[str, Any], cluster_version: int) -> str:
    """Return the stored form of a result or a state value, from its JSON and its result of `find_unset`."""
    if not unset:
        return text
    if cluster_version < LISTS_VERSION_MIN:
        return write_spacing(text, unset)
    return join_unset(text, to_json(unset))


def load_with_unset(joined: str, decode: Callable[[str], Any] = json.loads) -> Any:
    """Undo `with_unset`. Raises what `decode` does."""
    if not joined.startswith(MARK) and SPACED_KEY_END not in joined:
        return decode(joined)
    text, listed = split_unset(joined)
    value = decode(text)
    unset = json.loads(listed) if listed else read_spacing(text)
    return mark_unset(value, unset, plain=None if decode is json.loads else json.loads(text))


def find_unset(
    value: Any, enclosing: tuple[int, ...] = (), *, by_name: bool = False, is_strict: bool = True
) -> dict[str, Any]:
    """Return the unset fields of the models at any depth of a value.

    Args:
        enclosing: The ids of the objects around it. A model's serializer may hide a cycle from its JSON.
        by_name: Return the form for arguments, which has no aliases, and a level for the root of a `RootModel`.
        is_strict: False leaves out sets, deques and a `ModelDict`'s own keys. See `arguments_to_json`.
    """
    if type(value) in SCALARS or id(value) in enclosing:
        return {}
    if not is_strict and isinstance(value, set | frozenset | deque):
        return {}
    enclosing = (*enclosing, id(value))
    if not by_name and is_root_model(value):
        return find_unset(value.root, enclosing, is_strict=is_strict)
    unset: dict[str, Any] = {}
    for key, each in inner_values(value, by_name=by_name).items():
        inner = find_unset(each, enclosing, by_name=by_name, is_strict=is_strict)
        if inner:
            unset[key] = inner
    if isinstance(value, ModelDict) and is_strict:
        unset.update({key: True for key in value if key in value.unset_keys})
    elif not isinstance(value, dict | list) and is_model(value):  # Most values are spared the call.
        names = [name for name in type(value).model_fields if name not in value.model_fields_set]
        unset.update({name if by_name else field_keys(value, name)[0]: True for name in names})
    return unset


def mark_unset(value: Any, unset: object, plain: Any = None) -> Any:
    """Mark the fields in `unset`, a result of `find_unset`, in a decoded value, and return it. Ignore unknown entries.

    Any caller can send the list. So a field stays set unless it holds its default, or the caller could hide a value
    from a check of `model_dump(exclude_unset=True)`. That also keeps a list that was changed in place.

    Args:
        value: It is changed, but a dictionary may be replaced by a `ModelDict`.
        plain: The JSON that it was decoded from. It tells the order of a list that has become a set.
    """
    if not isinstance(unset, dict) or not unset:
        return value
    if is_root_model(value):
        # The lists of arguments, and those of 0.2.0, have a level for the root.
        is_nested = unset.keys() == {"root"} and "root" not in inner_values(value.root)
        vars(value)["root"] = mark_unset(value.root, unset["root"] if is_nested else unset, plain)
        return value
    if isinstance(value, Mapping):
        return _mark_mapping(value, unset, plain)
    if isinstance(value, set | frozenset):
        _mark_items(_in_stored_order(value, plain), unset, plain)
    elif isinstance(value, list | tuple | deque):
        _mark_items(value, unset, plain)
    else:
        _mark_fields(value, unset, plain)
    return value


def _mark_mapping(value: Mapping[Any, Any], unset: dict[str, Any], plain: Any) -> Any:
    for key, each in list(value.items()):
        json_key = item_key(key)
        marked = mark_unset(each, unset.get(json_key, unset.get(str(key))), _part(plain, json_key))
        if marked is not each and isinstance(value, dict):
            value[key] = marked
    unset_keys = [key for key in value if unset.get(key) is True]
    return ModelDict(value, unset_keys) if unset_keys and type(value) is dict else value


def _mark_items(items: list[Any] | tuple[Any, ...] | deque[Any], unset: dict[str, Any], plain: Any) -> None:
    for index, each in enumerate(list(items)):
        marked = mark_unset(each, unset.get(str(index)), _part(plain, index))
        if marked is not each and not isinstance(items, tuple):
            items[index] = marked


def _mark_fields(value: Any, unset: dict[str, Any], plain: Any) -> None:
    fields = field_values(value)
    for name in type(value).model_fields if is_model(value) else fields:
        key = next((each for each in field_keys(value, name) if each in unset), None)
        if key is None:
            continue
        if unset[key] is True:
            if is_model(value) and holds_default(value, name):
                value.model_fields_set.discard(name)
        elif name in fields:
            marked = mark_unset(fields[name], unset[key], _part(plain, key))
            if marked is not fields[name]:
                object.__setattr__(value, name, marked)  # The class may be frozen.


def _in_stored_order(members: set[Any] | frozenset[Any], plain: Any) -> list[Any]:
    """Return the members of a set in the order of the list that it was read from, or none if that is unknown."""
    ordered = in_json_order(members)
    if not isinstance(plain, list):
        return ordered
    if len(plain) != len(ordered):
        return []
    indexes = sorted(range(len(plain)), key=lambda index: to_json(plain[index]))
    by_index = dict(zip(indexes, ordered, strict=True))
    return [by_index[index] for index in range(len(plain))]


def _part(plain: Any, key: str | int) -> Any:
    """Return an item of a JSON value, or None if a serializer has moved it."""
    try:
        return plain[key]
    except LookupError, TypeError:
        return None
