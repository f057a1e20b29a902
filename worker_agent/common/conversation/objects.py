"""Reach the files that a tool returns inside objects: dataclasses, Pydantic models and named tuples. Pure.

Frameworks show such an object to the model as its `str()`. So only the fields that it shows there are read, and one
with `repr=False` stays private.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from worker_agent.common.conversation.files import FileOf, InlineFile, inline_file

DEPTH_MAX = 50
"""It keeps the functions that walk an unwrapped result within Python's recursion limit."""
LEFT_OUT = "..."
"""Stands for a value that contains itself, or that lies deeper than `DEPTH_MAX`."""
_PREFIX_CHARS = 32
"""Shorter than a line of base64, whose line breaks `repr` would escape."""


def unwrap_files(result: object, file_of: FileOf = inline_file) -> Any:
    """Return a result as dicts and lists for `take_files`, or None if its text would have no file's bytes.

    Args:
        file_of: Returns the file that a dict holds. By default, the parts of all frameworks count.
    """
    if not _shows_files(result, file_of):
        return None
    return _unwrapped(result, file_of, parents=())


def is_named_tuple(value: object) -> bool:
    """Return whether a value is a tuple whose items have names."""
    return isinstance(value, tuple) and hasattr(value, "_fields")


def _files_in(result: object, file_of: FileOf) -> Iterator[InlineFile]:
    """Yield the files at any depth. Most results have none, so this visits each object once and does not recurse."""
    seen: dict[int, object] = {}  # It holds the objects, because the id of a freed one may be used again.
    pending = [result]
    while pending:
        value = pending.pop()
        if isinstance(value, str | int | float | None) or id(value) in seen:
            continue
        seen[id(value)] = value
        fields = _fields_of(value)
        file = file_of(fields) if fields else None
        if file:
            yield file
        elif fields:
            pending += fields.values()
        elif isinstance(value, list | tuple):
            pending += value


def _shows_files(value: object, file_of: FileOf) -> bool:
    """Return whether a value's text has a file's bytes. An app's own `__repr__` may hide them, and secrets too."""
    files = list(_files_in(value, file_of))
    if not files:
        return False
    try:
        text = str(value)
    except RecursionError:
        return True
    return any(each.data[:_PREFIX_CHARS] in text for each in files)


def _unwrapped(value: object, file_of: FileOf, *, parents: tuple[int, ...]) -> object:
    if not isinstance(value, dict | list | tuple) and not _shows_files(value, file_of):
        return value  # It keeps its own text.
    fields = _fields_of(value)
    items = value if isinstance(value, list | tuple) else ()
    if not fields and not items:
        return value
    if id(value) in parents or len(parents) == DEPTH_MAX:
        return LEFT_OUT
    path = (*parents, id(value))
    if fields:
        return {str(key): _unwrapped(each, file_of, parents=path) for key, each in fields.items()}
    return [_unwrapped(each, file_of, parents=path) for each in items]


def _fields_of(value: Any) -> dict[Any, Any]:
    """Return the items of a dict or the shown fields of an object. Any other value has none."""
    kind = type(value)
    if isinstance(value, dict):
        return value
    if is_named_tuple(value):
        return dict(zip(value._fields, value, strict=False))
    if dataclasses.is_dataclass(kind):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(kind) if each.repr}
    if hasattr(kind, "__repr_args__"):  # A Pydantic model, of version 1 or 2.
        return dict(value.__repr_args__())
    return {}
