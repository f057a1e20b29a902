"""Refer to a task by its function. `App` declares the functions here, and callers look up names and result types."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, cast
from weakref import WeakKeyDictionary

from coordinator.common.model.errors import UnknownTask

Decode = Callable[[str], Any]


class Declaration(NamedTuple):
    """The type information of a task's function: how to decode its result and check its arguments."""

    create_decoder: Callable[[], Decode]
    check_arguments: Callable[[Mapping[str, Any]], None]


# Not an attribute of the function: a bound method takes none, and `functools.wraps` would copy it to another task.
_declared: WeakKeyDictionary[object, dict[str, Declaration]] = WeakKeyDictionary()


class TaskFunction[Returned = Any](Protocol):
    """A function decorated with `App.task` or `App.batch`. Its type argument is the result of one task."""

    def _task_result(self) -> Returned:
        """Exists only for type checkers."""


def declare(function: object, name: str, declaration: Declaration) -> None:
    """Record that a function is the task `name`."""
    with suppress(TypeError):  # An unhashable object can be called only by name.
        _declared.setdefault(function, {})[name] = declaration


def task_name(task: TaskFunction | str) -> str:
    """Return the task name of a decorated function. A string is returned unchanged. Raises UnknownTask."""
    if not callable(task):
        return cast(str, task)
    names: list[str] = []
    with suppress(TypeError):
        names = sorted(_declared.get(task, ()))
    if len(names) == 1:
        return names[0]
    label = getattr(task, "__qualname__", type(task).__name__)
    if names:
        raise UnknownTask(f"function {label} is declared as the tasks {', '.join(names)}; pass one of these names")
    raise UnknownTask(f"function {label} is not a task; make @app.task its top decorator, or pass the task's name")


def result_decoder(task: TaskFunction | str) -> Decode | None:
    """Return the JSON decoder for a task function's result, or None if `task` is a name. Raises InvalidRequest."""
    name = task_name(task)
    return _declared[task][name].create_decoder() if callable(task) else None


def check_arguments(task: object, arguments: Mapping[str, Any] | None) -> None:
    """Raise InvalidArguments if an argument would reach the handler as a different class after JSON decoding.

    Nothing is checked if `task` is a name instead of a function.
    """
    if callable(task) and isinstance(task, Hashable) and isinstance(arguments, Mapping):
        for declaration in _declared[task].values() if task in _declared else ():
            declaration.check_arguments(arguments)
