"""Find the fields of dataclasses and models that hold their defaults. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from coordinator.fleet.tasks.model_fields import field_keys, field_values, has_fields, holds_default


class DefaultField(NamedTuple):
    """A field that holds its default."""

    name: str
    """Such as "Order.note"."""
    holder: dict[str, Any]
    """The JSON form of its object."""
    key: str


def find_default_fields(value: Any, plain: Any) -> list[DefaultField]:
    """Return the fields that hold their defaults, at any depth of a value. `plain` is its JSON form.

    Journals list these fields (added_inputs.py). So this must not begin to enter sets, deques or a `RootModel`, as
    `inner_values` would.
    """
    found = []
    unvisited = [(value, plain)]
    while unvisited:
        part, plain_part = unvisited.pop()
        if isinstance(plain_part, list) and isinstance(part, list | tuple):
            unvisited += zip(part, plain_part, strict=False)
        elif isinstance(plain_part, dict) and isinstance(part, Mapping):
            unvisited += zip(part.values(), plain_part.values(), strict=False)
        elif isinstance(plain_part, dict) and has_fields(part):
            for name, each in field_values(part).items():
                key = field_keys(part, name)[0]
                if key not in plain_part:
                    continue  # A serializer has left it out.
                unvisited.append((each, plain_part[key]))
                if holds_default(part, name, is_exact=True):
                    found.append(DefaultField(f"{type(part).__name__}.{key}", plain_part, key))
    return found
