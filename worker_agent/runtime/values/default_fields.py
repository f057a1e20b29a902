"""Find the fields of dataclasses and models that hold their defaults. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

_EMPTY_FACTORIES = (list, dict, set, frozenset, tuple)
"""Any other default factory may return something new each time, so it is never called."""


class DefaultField(NamedTuple):
    """A field that holds its default."""

    name: str
    """Such as "Order.note"."""
    holder: dict[str, Any]
    """The JSON form of its object."""
    key: str


class _Field(NamedTuple):
    key: str
    """Its name in JSON."""
    value: object
    declaration: Any


def has_fields(value: object) -> bool:
    """Return whether a value is an instance of a dataclass or a pydantic model."""
    return hasattr(type(value), "__dataclass_fields__") or hasattr(type(value), "__pydantic_fields__")


def find_default_fields(value: Any, plain: Any) -> list[DefaultField]:
    """Return the fields that hold their defaults, at any depth of a value. `plain` is its JSON form."""
    found = []
    unvisited = [(value, plain)]
    while unvisited:
        part, plain_part = unvisited.pop()
        if isinstance(plain_part, list) and isinstance(part, list | tuple):
            unvisited += zip(part, plain_part, strict=False)
        elif isinstance(plain_part, dict) and isinstance(part, Mapping):
            unvisited += zip(part.values(), plain_part.values(), strict=False)
        elif isinstance(plain_part, dict) and has_fields(part):
            for field in _fields(part):
                if field.key not in plain_part:
                    continue  # A serializer has left it out.
                unvisited.append((field.value, plain_part[field.key]))
                if _holds_default(field):
                    found.append(DefaultField(f"{type(part).__name__}.{field.key}", plain_part, field.key))
    return found


def _fields(value: Any) -> Iterator[_Field]:
    if hasattr(type(value), "__pydantic_fields__"):
        for name, declaration in type(value).__pydantic_fields__.items():
            # A deprecated field warns when it is read as an attribute.
            held = vars(value).get(name) if hasattr(value, "__dict__") else getattr(value, name, None)
            yield _Field(declaration.serialization_alias or name, held, declaration)
    else:
        for each in dataclasses.fields(value):
            yield _Field(each.name, getattr(value, each.name, None), each)


def _holds_default(field: _Field) -> bool:
    factory = field.declaration.default_factory
    default = factory() if factory in _EMPTY_FACTORIES else field.declaration.default
    return type(field.value) is type(default) and (field.value == default) is True
