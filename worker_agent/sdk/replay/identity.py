"""Decide which calls are the same call in another attempt."""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

from coordinator.features.tasks.payloads import to_plain

_ENCODER = json.JSONEncoder(sort_keys=True)
PATH_STAND_IN = "/workspace-5f0c7e1ab94d"
"""Replaces the path of the workspace in digests and recorded results, because it differs in every attempt."""

current_paths: ContextVar[Sequence[str]] = ContextVar("workspace_paths", default=())


class Identity(NamedTuple):
    """A call, apart from its enclosing step and its occurrence among equal calls."""

    name: str
    digest: str
    """Covers the name and all inputs that can be seen."""
    is_opaque: bool = False
    """Whether it has other inputs, so that only the order of calls tells equal ones apart."""
    is_checked: bool = False
    """Whether another digest under the same name shows that the handler is not deterministic."""


def digest(value: object) -> str:
    """Return a hash of a JSON value that ignores the order of keys."""
    return hashlib.blake2b(without_paths(_ENCODER.encode(value)).encode(), digest_size=16).hexdigest()


def without_paths(text: str) -> str:
    """Return JSON text with `PATH_STAND_IN` in place of the paths of the current attempt's workspace."""
    for path in current_paths.get():
        text = text.replace(path, PATH_STAND_IN)
    return text


def identify(name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Identity:
    """Return the identity of a call of `ctx.step`."""
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), {**function.keywords, **kwargs}
        function = function.func
    is_opaque = _hides_inputs(function)

    def hide(value: object) -> str:
        nonlocal is_opaque
        is_opaque = True
        return _name(value)

    def show(value: object) -> Any:
        try:
            return type(value).__name__, to_plain(value, converts_keys=True, unknown=hide)
        except (ValueError, TypeError, RecursionError):
            return hide(value)

    inputs = [name, _name(function), [show(each) for each in args], {key: show(each) for key, each in kwargs.items()}]
    return Identity(name, digest(inputs), is_opaque, is_checked=True)


def _name(value: Any) -> str:
    return str((value if inspect.isroutine(value) or isinstance(value, type) else type(value)).__name__)


def _hides_inputs(function: Callable[..., Any]) -> bool:
    if inspect.isfunction(function):
        # The defaults of a local function can capture variables too, and all lambdas have one name.
        captures = "<locals>" in function.__qualname__ and (function.__defaults__ or function.__kwdefaults__)
        return bool(function.__closure__ or captures or function.__name__ == "<lambda>")
    if inspect.isbuiltin(function):
        return not isinstance(function.__self__, ModuleType | None)
    return not isinstance(function, type)
