"""How type checkers see `App.task` and `App.batch`. At run time, both return the function unchanged."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, overload

from coordinator.fleet.tasks.functions import TaskFunction

type Async[T] = Coroutine[Any, Any, T]


class Declared[**P, Direct, Returned = Any](TaskFunction[Returned], Protocol):
    """A task's function, which can still be called directly."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Direct: ...


class TaskDecorator(Protocol):
    """A task's result is what its async or plain function returns."""

    @overload
    def __call__[**P, T](self, function: Callable[P, Async[T]], /) -> Declared[P, Async[T], T]: ...
    @overload
    def __call__[**P, T](self, function: Callable[P, T], /) -> Declared[P, T, T]: ...


class BatchDecorator(Protocol):
    """A task's result is one item of what the function returns."""

    @overload
    def __call__[**P, T](
        self, function: Callable[P, Async[Sequence[T | Exception]]], /
    ) -> Declared[P, Async[Sequence[T | Exception]], T]: ...
    @overload
    def __call__[**P, T](
        self, function: Callable[P, Sequence[T | Exception]], /
    ) -> Declared[P, Sequence[T | Exception], T]: ...
