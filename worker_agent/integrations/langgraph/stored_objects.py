"""Keep the stored fields that an object in a graph's state has lost from its class, as `ctx.state` does.

LangGraph calls the class with the stored fields. A model then drops the unknown ones, and a dataclass comes back as a
dictionary. So our serializer sets those fields aside, and writes them again.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import is_dataclass
from typing import Any

import ormsgpack
from langgraph.checkpoint.serde import jsonplus
from langgraph.checkpoint.serde.types import _DeltaSnapshot

from coordinator.common.runtime.variables import setting
from coordinator.fleet.tasks.model_fields import field_values, is_model
from worker_agent.runtime.values.field_changes import (
    Leftover,
    find_leftovers,
    follow_renames,
    ignores_extra,
    split_arguments,
)

ExtHook = Callable[[int, bytes], Any]
_OBJECT_CODES = (jsonplus.EXT_PYDANTIC_V2, jsonplus.EXT_CONSTRUCTOR_KW_ARGS)
_NAMED_CODES = (*_OBJECT_CODES, jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, jsonplus.EXT_CONSTRUCTOR_POS_ARGS)
"""The codes whose data is a module's name, a class's name, and the contents."""
_CONTAINERS: dict[tuple[str, str], Callable[[Any], Any]] = {
    ("builtins", "set"): set,
    ("builtins", "frozenset"): frozenset,
    ("collections", "deque"): deque,
    ("langgraph.types", "Send"): jsonplus._send_from_args,
}
_MESSAGES = b"langchain_core.messages."
"""Most stored objects are of these modules. They keep unknown fields themselves, and are spared a second decoding."""

_found: ContextVar[list[Leftover] | None] = ContextVar("found leftovers", default=None)
_kept: ContextVar[Mapping[int, dict[str, Any]] | None] = ContextVar("kept leftovers", default=None)


@contextmanager
def finding_leftovers() -> Iterator[list[Leftover]]:
    """Yield a list that gets the leftover fields of the objects which are loaded in the block."""
    found: list[Leftover] = []
    with setting(_found, found):
        yield found


@contextmanager
def writing_leftovers(leftovers: Mapping[int, dict[str, Any]]) -> Iterator[None]:
    """Add fields to the objects that are serialized in the block, by their `id`."""
    with setting(_kept, leftovers):
        yield


def wrap_reader(original: ExtHook, is_app_name: Callable[[str, str], bool]) -> ExtHook:
    """Return LangGraph's hook for reading, with the handling of leftover fields for the app's own classes."""

    def unpack(data: bytes) -> Any:
        return ormsgpack.unpackb(data, ext_hook=read, option=ormsgpack.OPT_NON_STR_KEYS)

    def read(code: int, data: bytes) -> Any:
        # The original would call itself for what a container holds, so the containers are built here too.
        if code == jsonplus.EXT_DELTA_SNAPSHOT:
            return _DeltaSnapshot(unpack(data))
        if code not in _NAMED_CODES or data.startswith(_MESSAGES, 2) or data.startswith(_MESSAGES, 3):
            return original(code, data)
        module, name, *_ = ormsgpack.unpackb(data, ext_hook=lambda *_: None, option=ormsgpack.OPT_NON_STR_KEYS)
        if (module, name) in _CONTAINERS:
            contents = unpack(data)[2]
            try:
                return _CONTAINERS[module, name](contents)
            except TypeError:  # A member could not be built. LangGraph returns the contents then too.
                return contents
        if code not in _OBJECT_CODES or not is_app_name(module, name):
            return original(code, data)
        build = _build_model if code == jsonplus.EXT_PYDANTIC_V2 else _build
        value, leftovers = build(vars(sys.modules[module])[name], unpack(data)[2])
        found = _found.get()
        if found is not None:
            found += leftovers
        return value

    return read


def _build_model(kind: Any, stored: dict[str, Any]) -> tuple[Any, list[Leftover]]:
    try:
        value = kind(**stored)
    except Exception:  # As LangGraph does.
        value = kind.model_construct(**follow_renames(kind, stored))
    return value, list(find_leftovers(value, stored))


def _build(kind: Any, stored: dict[str, Any]) -> tuple[Any, list[Leftover]]:
    """Build a dataclass or a named tuple."""
    arguments, leftover_keys, missing = split_arguments(kind, stored)
    try:
        value = kind(**arguments)
    except Exception:
        value = stored  # As LangGraph does.
    else:
        for name, each in follow_renames(kind, stored).items():
            if name not in arguments and name not in leftover_keys:  # Its field has `init=False`.
                object.__setattr__(value, name, each)
    if not leftover_keys or ignores_extra(kind):
        return value, []
    return value, [Leftover(value, kind.__name__, stored, leftover_keys, missing)]


def pack_with_leftovers(value: Any) -> bytes | None:
    """Return what LangGraph would write, with the fields of `writing_leftovers`. Return None if there are none."""
    kept = _kept.get()
    if not kept:
        return None

    def pack(part: Any) -> bytes:
        return ormsgpack.packb(part, default=convert, option=jsonplus._option)

    def convert(part: Any) -> Any:
        names = (type(part).__module__, type(part).__name__)
        if isinstance(part, _DeltaSnapshot):
            return ormsgpack.Ext(jsonplus.EXT_DELTA_SNAPSHOT, pack(part.value))
        if type(part) in (set, frozenset, deque):
            return ormsgpack.Ext(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, pack((*names, list(part))))
        if is_model(part):
            fields = part.model_dump()
            _add_leftovers(part, fields, kept)
            return ormsgpack.Ext(jsonplus.EXT_PYDANTIC_V2, pack((*names, fields, "model_validate_json")))
        if is_dataclass(part) or hasattr(part, "_asdict"):
            fields = field_values(part) if is_dataclass(part) else part._asdict()
            return ormsgpack.Ext(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, pack((*names, kept.get(id(part), {}) | fields)))
        return jsonplus._msgpack_default(part)

    return pack(value)


def _add_leftovers(value: Any, dumped: Any, kept: Mapping[int, dict[str, Any]]) -> None:
    """Add the leftover fields at any depth of a model to its `model_dump`."""
    if isinstance(dumped, list | tuple) and isinstance(value, list | tuple):
        for item, dumped_item in zip(value, dumped, strict=False):
            _add_leftovers(item, dumped_item, kept)
    elif isinstance(dumped, dict):
        parts = value if isinstance(value, Mapping) else field_values(value)
        for key, part in parts.items():
            _add_leftovers(part, dumped.get(key), kept)
        for key, each in kept.get(id(value), {}).items():
            dumped.setdefault(key, each)
