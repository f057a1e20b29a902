"""Record and repeat changes to the object that an application hands to its tools. No I/O.

A snapshot covers containers and the fields of objects. Which fields depends on the object alone, and never on where its
class comes from:

| The object                            | Its recorded attributes                                         |
| The root                              | All. If it is a plain object that holds a resource, public ones |
| Another that holds nothing but data   | Those that are public, or that its class declares               |
| Another that holds a resource         | Those that are public, and that its class declares              |

A *resource* is anything but data, such as a socket or a function. So the inner state of a client or a semaphore is
left out. It changes all the time, other tasks share it, and it is not part of the agent's. See also unrecorded.py.

A *slot* is a path of attributes and string keys. A *change* is `[slot, is_in_place, text or None if removed]`. It holds
the whole new value, so that repeating it, or one that overlaps it, does no harm. The text is a list of that one value,
stored like a step's result. A container that was changed in place is refilled, because the handler may hold it too.
"""

from __future__ import annotations

import annotationlib
import dataclasses
import math
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, reduce
from itertools import takewhile
from pathlib import PurePath
from types import GenericAlias, MemberDescriptorType, NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import pydantic

from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.values.payloads import ResultType

Slot = tuple[str, ...]
Change = list[Any]
Snapshot = dict[tuple[Any, ...], object]

_ATOMS = (NoneType, str, bytes, bytearray, int, float, Decimal, date, time, timedelta, UUID, Enum, PurePath)
_SKIPPED = ("__dict__", "__weakref__", "__pydantic_fields_set__")
_MISSING = object()
_IS_DATA = object()
"""A sentinel path element: `snapshot[*path, _IS_DATA]` says whether the object at `path` holds nothing but data."""


def snapshot(root: object, like: Snapshot | None = None) -> Snapshot:
    """Return an object and the values nested in it, by their paths of attribute names, keys and indexes.

    A set or a bytearray has a single nested value: an immutable copy of itself.

    Args:
        like: The earlier snapshot that this one is to be compared with. Both then cover the same fields of an object,
            even if it has opened or closed a connection in between.
    """
    parts: Snapshot = {}
    seen: set[int] = set()
    found: list[tuple[tuple[Any, ...], Any]] = [((), root)]
    for path, value in found:  # The list grows on the way.
        parts[path] = value
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, set | bytearray):
            parts[*path, 0] = frozenset(value) if isinstance(value, set) else bytes(value)
        elif isinstance(value, dict):
            found += [((*path, key), each) for key, each in list(value.items())]
        elif isinstance(value, list | tuple | deque):
            found += [((*path, index), each) for index, each in enumerate(list(value))]
        elif not isinstance(value, _ATOMS) and _has_fields(value):
            if like and like.get(path) is value and (*path, _IS_DATA) in like:
                is_only_data = bool(like[*path, _IS_DATA])
            else:
                is_only_data = holds_only_data(value)
            parts[*path, _IS_DATA] = is_only_data
            fields = _recorded_fields(value, is_root=not path, is_only_data=is_only_data)
            found += [((*path, name), each) for name, each in fields.items()]
    return parts


def _has_fields(value: object) -> bool:
    """Return whether an object's state is in its attributes, unlike that of a function, a socket or an array."""
    if isinstance(value, SimpleNamespace) or _is_record(value):
        return True
    kind: Any = type(value)
    has_attributes = hasattr(kind, "__slots__") or bool(kind.__dictoffset__)
    return has_attributes and kind.__new__ is object.__new__


def holds_only_data(root: object) -> bool:
    """Return whether a value is plain data at every depth, without a resource such as a socket or a function."""
    seen: set[int] = set()
    found = [root]
    for value in found:  # The list grows on the way.
        if isinstance(value, _ATOMS) or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dict):
            found += list(value.values())
        elif isinstance(value, list | tuple | deque | set | frozenset):
            found += list(value)
        elif _has_fields(value):
            found += _attributes(value).values()
        else:
            return False
    return True


def _recorded_fields(value: object, *, is_root: bool, is_only_data: bool) -> dict[str, Any]:
    """Return the attributes of an object that a snapshot records, by name. The module's docstring has the rules."""
    attributes = _attributes(value)
    kind: Any = type(value)
    public = {name for name in attributes if not name.startswith("_")}
    declared = public if isinstance(value, SimpleNamespace) else _declared_names(kind)
    if is_root:
        recorded = set(attributes) if is_only_data or _is_record(value) else public
    elif is_only_data:
        recorded = public | declared
    else:
        recorded = public & declared
    return {name: each for name, each in attributes.items() if name in recorded}


def left_out(parts: Snapshot) -> Iterator[tuple[tuple[Any, ...], object, object]]:
    """Yield (path, parent object, current value) for each attribute that a snapshot leaves out of its objects."""
    for path, owner in parts.items():
        if (*path, _IS_DATA) in parts:
            recorded = _recorded_fields(owner, is_root=not path, is_only_data=bool(parts[*path, _IS_DATA]))
            for name, value in _attributes(owner).items():
                if name not in recorded:
                    yield (*path, name), owner, value


@lru_cache(1024)
def _declared_names(kind: type) -> frozenset[str]:
    """Return the names that a class or its bases annotate, as dataclasses and pydantic models do for every field."""
    return frozenset(name for base in kind.__mro__ for name in _annotations(base))


def _annotations(kind: type) -> dict[str, Any]:
    # They may name what only a type checker imports.
    return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)


def changed_slots(before: Snapshot, after: Snapshot) -> dict[Slot, bool]:
    """Return the outermost attribute paths at which two snapshots differ, and whether each was changed in place."""
    slots: dict[Slot, None] = {}
    for path in (*after, *before):
        if not _is_same(before.get(path, _MISSING), after.get(path, _MISSING)):
            # A slot ends where the path enters a list or a set, or has a key that is not a string.
            slots[tuple(takewhile(lambda part: type(part) is str, path))] = None
    outermost = (slot for slot in slots if not any(slot[:length] in slots for length in range(len(slot))))
    return {slot: before.get(slot) is after.get(slot) for slot in outermost}


def changes_since(before: Snapshot) -> dict[Slot, bool]:
    """Return `changed_slots` between a snapshot and the present state of its object."""
    return changed_slots(before, snapshot(before[()], like=before))


def find_overlap(changes: Sequence[Change], slots: Sequence[Slot]) -> Slot | None:
    """Return the path of the first change that is one of `slots`, lies inside one, or contains one."""
    for changed in map(slot_of, changes):
        if any(changed[: len(slot)] == slot[: len(changed)] for slot in slots):
            return changed
    return None


def slot_of(change: Change) -> Slot:
    """Return the path of attribute names and keys that a change applies to."""
    return tuple(change[0])


def describe(root: object, slots: dict[Slot, bool]) -> tuple[list[Change], list[Slot]]:
    """Serialize the current values at the paths `slots`. Return the changes, and the paths that cannot be restored.

    A private slot is never reported as unrestorable, because a client keeps its lazily opened connection in one.
    """
    changes: list[Change] = []
    refused = []
    for slot, is_in_place in slots.items():
        value = _value_at(root, slot)
        if value is _MISSING:
            changes.append([slot, False, None])
            continue
        try:
            changes.append([slot, is_in_place, _store([value], _list_hint(root, slot))])
        except TypeError, ValueError, pydantic.PydanticUserError:
            if not any(each.startswith("_") for each in slot):
                refused.append(slot)
    return changes, refused


def _store(values: list[Any], hint: Any) -> str:
    """Return the text of a change. Raises TypeError, ValueError or PydanticUserError if it would not be restored."""
    result_type = ResultType.annotated(hint)
    try:
        text, restored = result_type.store(values, "a change", bytes_max=sys.maxsize)
    except InvalidRequest:
        # The annotation may have a serializer, as for a data frame.
        config = pydantic.ConfigDict(ser_json_bytes="base64", ser_json_inf_nan="constants")
        adapter = pydantic.TypeAdapter(hint, config=config)
        text = adapter.dump_json(values, round_trip=True, warnings=False).decode()
        restored = result_type.decode(text)
    # Unlike a step's caller, the first run goes on with the original. So nothing may be left out of the copy.
    with suppress(ValueError):  # Arrays and tables do not compare to a truth value.
        if restored != values and not _has_nan(restored):
            raise TypeError("it comes back as another value")
    return text


def _has_nan(value: object) -> bool:
    """Return whether a value contains NaN, and so equals no copy of itself."""
    return any(isinstance(part, float) and math.isnan(part) for part in snapshot(value).values())


def apply(root: object, change: Change) -> None:
    """Apply a recorded change to `root`, unless the object that held the changed value is gone.

    Raises ValueError if the value does not fit its annotation.
    """
    slot, is_in_place, text = change
    old = _value_at(root, slot)
    owner = _value_at(root, slot[:-1])
    if owner is _MISSING or owner is None:
        return
    if text is None:
        if old is not _MISSING and isinstance(owner, dict):
            del owner[slot[-1]]
        elif old is not _MISSING:
            delattr(owner, slot[-1])
        return
    [value] = ResultType.annotated(_list_hint(root, slot)).decode(text)
    if is_in_place and isinstance(old, dict | set):
        old.clear()
        old.update(value)
    elif is_in_place and isinstance(old, list | deque | bytearray):
        old.clear()
        old.extend(value)
    elif isinstance(owner, dict):
        owner[slot[-1]] = value
    elif old is not value:  # The owner may be frozen.
        setattr(owner, slot[-1], value)


def unfillable_slot(root: object) -> Slot | None:
    """Return the path of a public attribute that is an empty container for a type without a JSON form, or None.

    Only a tool would fill such a container, and that change could not be recorded.
    """
    if not _has_fields(root):
        return None
    for name, value in _attributes(root).items():
        if isinstance(value, list | dict | set) and not value and not name.startswith("_"):
            try:
                hint = _hint(root, (name,))
                if get_origin(hint) in (list, dict, set):
                    pydantic.TypeAdapter(hint)
            except pydantic.PydanticSchemaGenerationError:
                return (name,)
    return None


def _is_same(first: object, second: object) -> bool:
    is_plain = type(first) is type(second) and isinstance(first, str | bytes | int | float | frozenset)
    return first is second or (is_plain and first == second)


def _is_record(value: object) -> bool:
    return dataclasses.is_dataclass(type(value)) or isinstance(value, pydantic.BaseModel)


def _value_at(root: object, slot: Sequence[str]) -> Any:
    return reduce(_child, slot, root)


def _child(owner: Any, name: str) -> Any:
    return owner.get(name, _MISSING) if isinstance(owner, dict) else getattr(owner, name, _MISSING)


def _attributes(value: object) -> dict[str, Any]:
    members = {name: each for kind in reversed(type(value).__mro__) for name, each in vars(kind).items()}
    slots = (name for name, each in members.items() if isinstance(each, MemberDescriptorType) and name not in _SKIPPED)
    attributes = {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})
    return {name: each for name, each in attributes.items() if not isinstance(members.get(name), cached_property)}


def _hint(root: object, slot: Sequence[str]) -> Any:
    """Return the annotated type of a slot, or Any."""
    hint: Any = Any
    for name in slot:
        if isinstance(root, dict):
            while get_origin(hint) in (Annotated, Union, UnionType):
                hint = next(each for each in get_args(hint) if each is not NoneType)
            hint = get_args(hint)[1] if len(get_args(hint)) == 2 else _field_hint(hint, name)
        else:
            hint = _field_hint(type(root), name)
        root = _child(root, name)
    return hint


def _field_hint(kind: Any, name: str) -> Any:
    if name in getattr(kind, "__pydantic_fields__", ()):
        return kind.__pydantic_fields__[name].rebuild_annotation()
    for base in getattr(kind, "__mro__", ()):
        hints = _annotations(base)
        if name in hints:
            # The other fields are left alone, because they may name types that only a type checker imports.
            holder = SimpleNamespace(__annotations__={name: hints[name]})
            with suppress(NameError, AttributeError, TypeError):
                return get_type_hints(holder, vars(sys.modules[base.__module__]), include_extras=True)[name]
    return Any


def _list_hint(root: object, slot: Sequence[str]) -> Any:
    """Return the type of a change's list. Pydantic accepts no settings for a bare model, but does for a list of one."""
    return GenericAlias(list, _hint(root, slot))
