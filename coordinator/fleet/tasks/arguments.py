"""Encode the arguments of a task. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from coordinator.fleet.tasks.losses import report_losses
from coordinator.fleet.tasks.model_fields import SCALARS, field_values, inner_values, is_model
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import ModelDict, add_to_arguments


def arguments_to_json(arguments: Mapping[str, Any], *, is_strict: bool = True) -> str:
    """Return a task's arguments as JSON text, with a list of their models' unset fields. Raises ValueError.

    Args:
        is_strict: False for a task from before cluster version 3. Its journal has digests of its children's arguments,
            whose lists left out sets, deques and dictionaries.
    """
    text = to_json(arguments)
    report_losses(arguments, of_hidden_values=True)
    return add_to_arguments(text, _unset_by_name(arguments, enclosing=(), is_strict=is_strict))


def _unset_by_name(value: Any, *, enclosing: tuple[int, ...], is_strict: bool) -> dict[str, Any]:
    """Like `find_unset`, with the names of fields in place of their aliases. Workers of every version read this."""
    if id(value) in enclosing:
        return {}
    parts: Iterable[tuple[object, Any]]
    if isinstance(value, Mapping):
        parts = value.items()
    elif isinstance(value, list | tuple):
        parts = enumerate(value)
    elif isinstance(value, set | frozenset | deque):
        parts = inner_values(value).items() if is_strict else ()
    else:
        parts = field_values(value).items()

    unset: dict[str, Any] = {}
    for key, each in parts:
        if type(each) not in SCALARS:
            inner = _unset_by_name(each, enclosing=(*enclosing, id(value)), is_strict=is_strict)
            if inner:
                unset[str(key)] = inner
    if is_model(value):
        unset.update({name: True for name in type(value).model_fields if name not in value.model_fields_set})
    elif isinstance(value, ModelDict) and is_strict:
        unset.update({key: True for key in value if key in value.unset_keys})
    return unset
