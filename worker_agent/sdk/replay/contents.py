"""Notice that a value has changed, at a small part of the cost of copying it.

A value's contents are the objects that its lists, dictionaries, sets, models and dataclasses refer to, at every depth.
Native code collects them, in about 80 ns per item. Two sets of contents are compared by identity.
"""

from __future__ import annotations

import dataclasses
import gc
import operator
from itertools import chain, compress

from pydantic import BaseModel

DEPTH_MAX = 256
ITEMS_MAX = 20_000_000
"""These two end the search in a value that contains itself. No such value can be encoded."""


def contents(value: object) -> list[list[object]]:
    """Return the objects in a value, one list per depth."""
    levels, items = [[value]], 0
    while levels[-1] and len(levels) < DEPTH_MAX and items < ITEMS_MAX:
        level, members = levels[-1], list[object]()
        for kind in sorted(set(map(type, level)), key=id):
            instances = compress(level, map({kind}.__contains__, map(type, level)))
            if issubclass(kind, list | dict | set | tuple):
                members += gc.get_referents(*instances) if kind in (list, dict) else _iterated(kind, instances)
            elif names := _field_names(kind):
                members += chain.from_iterable([getattr(each, name, None) for name in names] for each in instances)
        levels.append(members)
        items += len(members)
    return levels


def is_unchanged(value: object, before: list[list[object]]) -> bool:
    """Return whether a value still has the contents that it had."""
    after = contents(value)
    return list(map(len, before)) == list(map(len, after)) and all(
        all(map(operator.is_, old, new)) for old, new in zip(before, after, strict=True)
    )


def _iterated(kind: type, instances: compress[object]) -> chain[object]:
    base = next(each for each in (list, dict, set, tuple) if issubclass(kind, each))
    return chain.from_iterable(map(dict.values if base is dict else base.__iter__, instances))  # type: ignore[arg-type]


def _field_names(kind: type) -> list[str]:
    """Not an object's `__dict__`, to which encoding can add cached properties."""
    if issubclass(kind, BaseModel):
        return [*kind.model_fields, "__pydantic_extra__"]
    return [each.name for each in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
