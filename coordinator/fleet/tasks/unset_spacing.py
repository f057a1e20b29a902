"""Keep the unset fields of the pydantic models in a task's result or a state value, by the JSON's spacing. No I/O.

The key of an unset field has two spaces before its colon, and none after it:

    {"city":"Oslo","street"  :null}

Arguments list their unset fields under a key (unset_fields.py), but a result or a value has no room for one. It may be
a list, and its text goes unchanged to gRPC callers, to the CLI, and to the daemons and clients of 0.1.0. All of those
ignore spaces, and so read the plain JSON. The spaces also go wherever the text goes: into a blob, a backup, or the
arguments of a pipeline's next stage. So they cannot get out of step with it, as a second field or state key could.

No formatter spaces a key in this way. In anybody else's JSON, a field is set if it is there, as pydantic has it.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from coordinator.fleet.tasks.unset_fields import holds_default, is_model

SPACED_KEY_END = '"  :'
_STRING = re.compile(r'("(?:[^"\\]++|\\.)*+)"(  :(?=\S))?')
"""Matches a JSON string. Group 1 lacks its closing quote, and group 2 is the spaced colon, if it has one.

A colon with a space after it does not count, because a person has aligned that by hand.
"""
_UNSET = "\ud800"
"""Ends an unset field's key while it is parsed, when spaces do not exist. Valid text never has a lone surrogate."""


def space_unset(value: object, plain: Any, encode: Callable[[Any], str]) -> str:
    """Return a value's JSON, with the spacing of its unset fields.

    Args:
        plain: The value as JSON types, without lone surrogates. It is changed.
        encode: Writes compact JSON, and does not escape what is outside ASCII.
    """
    for model, fields in list(_models(value, plain)):  # A list, because the walk needs the original keys.
        unset_names = type(model).model_fields.keys() - model.model_fields_set
        unset_keys = {_json_key(model, name, fields) for name in unset_names}
        renamed = {key + _UNSET if key in unset_keys else key: each for key, each in fields.items()}
        fields.clear()
        fields.update(renamed)
    return encode(plain).replace(f'{_UNSET}":', SPACED_KEY_END)


def restore_unset(value: object, text: str) -> None:
    """Mark the fields that `space_unset` has spaced as unset, in the value that pydantic has read from `text`.

    As in `mark_unset`, a field stays set unless it holds its default. So `exclude_unset` never hides data, such as a
    list that was changed in place.
    """
    if SPACED_KEY_END not in text:
        return
    plain = json.loads(_STRING.sub(_move_spacing_into_key, text), object_pairs_hook=_ParsedObject)
    for model, fields in _models(value, plain):
        for name in type(model).model_fields:
            if _json_key(model, name, fields) not in fields.unset_keys:
                continue
            if holds_default(model, name):
                model.model_fields_set.discard(name)


def without_spacing(text: str) -> str:
    """Return a result of `space_unset` as compact JSON, as 0.1.0 wrote it."""
    return _STRING.sub(lambda match: f'{match[1]}":' if match[2] else match[0], text)


def _move_spacing_into_key(match: re.Match[str]) -> str:
    string, spaced_colon = match.groups()
    return f'{string}{_UNSET}":' if spaced_colon else match.group()


class _ParsedObject(dict[str, Any]):
    """A JSON object that knows which of its keys were spaced."""

    def __init__(self, pairs: list[tuple[str, Any]]) -> None:
        super().__init__((key.removesuffix(_UNSET), each) for key, each in pairs)
        self.unset_keys = {key.removesuffix(_UNSET) for key, _ in pairs if key.endswith(_UNSET)}


def _models(value: Any, plain: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each model at any depth of a value, with its object in the value's JSON."""
    if not isinstance(plain, dict | list):
        return
    if getattr(type(value), "__pydantic_root_model__", False):
        yield from _models(value.root, plain)
        return
    if is_model(value) and isinstance(plain, dict):
        yield value, plain
    for part, plain_part in _parts(value, plain):
        yield from _models(part, plain_part)


def _parts(value: Any, plain: dict[str, Any] | list[Any]) -> list[tuple[Any, Any]]:
    """Return the items or fields of a value, each with its JSON. Leave out what a serializer has rearranged."""
    if isinstance(plain, list):
        is_aligned = isinstance(value, list | tuple | deque) and len(value) == len(plain)
        return list(zip(value, plain, strict=True)) if is_aligned else []

    if isinstance(value, Mapping):
        if all(isinstance(key, str) for key in value):
            return [(each, plain[key]) for key, each in value.items() if key in plain]
        # Other keys have become strings, in the same order.
        return list(zip(value.values(), plain.values(), strict=True)) if len(value) == len(plain) else []

    if is_model(value):
        names = list(type(value).model_fields)
    elif dataclasses.is_dataclass(value):
        names = [each.name for each in dataclasses.fields(value)]
    else:
        return []
    keys = {name: _json_key(value, name, plain) for name in names}
    return [(getattr(value, name, None), plain[key]) for name, key in keys.items() if key is not None]


def _json_key(owner: Any, name: str, fields: dict[str, Any]) -> str | None:
    """Return the key of a model's or a dataclass's field in its JSON object, or None if it is not there."""
    keys = [name]
    declaration = getattr(type(owner), "__pydantic_fields__", {}).get(name)
    if declaration:
        # An earlier version of the class may have written the field under another name.
        alias = declaration.validation_alias
        keys = [declaration.serialization_alias, name, *getattr(alias, "choices", [alias])]
    return next((key for key in keys if isinstance(key, str) and key in fields), None)
