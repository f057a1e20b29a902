"""Detect changes to the object that an application hands to its tools. Pure.

A snapshot covers containers and the application's own objects. A library's object, such as an HTTP client, counts
only by its identity: its inner state changes all the time, and is not part of the agent's.
"""

from __future__ import annotations

import dataclasses
import site
import sys
import sysconfig
from collections import deque
from functools import cached_property, lru_cache
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import pydantic

Path = tuple[Any, ...]
Snapshot = dict[Path, object]

_LIBRARY_DIRECTORIES = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
_SKIPPED = ("__dict__", "__pydantic_fields_set__")
_OWN_MODULES = ("worker_agent.sdk.", "coordinator.")


def snapshot(root: object) -> Snapshot:
    """Return each part of an object by its path: a copy if it is a set or a buffer, and otherwise the part itself."""
    # The application may be installed like a library.
    package = _package(type(root)) if dataclasses.is_dataclass(root) or isinstance(root, pydantic.BaseModel) else ""
    parts: Snapshot = {}
    seen: set[int] = set()
    unvisited: list[tuple[Path, Any]] = [((), root)]
    while unvisited:
        path, value = unvisited.pop()
        parts[path] = value.copy() if isinstance(value, set | bytearray) else value
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dict):
            unvisited += [((*path, (key,)), each) for key, each in list(value.items())]
        elif isinstance(value, list | tuple | deque):
            unvisited += [((*path, (index,)), each) for index, each in enumerate(list(value))]
        elif is_app_class(type(value), package):  # type: ignore[arg-type]
            unvisited += [((*path, name), each) for name, each in _attributes(value).items()]
    return parts


def first_change(before: Snapshot, after: Snapshot) -> str | None:
    """Return where two snapshots differ, as in ".cart[0]", or None."""
    for path in (*after, *before):
        if path not in before or path not in after or not _is_same(before[path], after[path]):
            return "".join(f".{each}" if isinstance(each, str) else f"[{each[0]!r:.40}]" for each in path)
    return None


def _is_same(first: object, second: object) -> bool:
    return first is second or (isinstance(first, str | bytes | int | float | set | bytearray) and first == second)


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]


@lru_cache(1024)
def is_app_class(kind: type, package: str) -> bool:
    """Return whether a class is in the app's top-level package, or else is not part of an installed library."""
    if kind is SimpleNamespace or _package(kind) == package:
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    if file is None:
        return kind.__module__ == "__main__"
    return not file.startswith(_LIBRARY_DIRECTORIES) and not kind.__module__.startswith(_OWN_MODULES)


def _attributes(value: object) -> dict[str, Any]:
    members = {name: each for kind in reversed(type(value).__mro__) for name, each in vars(kind).items()}
    slots = (name for name, each in members.items() if isinstance(each, MemberDescriptorType) and name not in _SKIPPED)
    attributes = {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})
    return {name: each for name, each in attributes.items() if not isinstance(members.get(name), cached_property)}
