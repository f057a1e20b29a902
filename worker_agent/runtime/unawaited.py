"""Turn a forgotten `await` into an error.

A coroutine is always true, so `if ctx.wait_for("approval"):` would go on without an approval. Python's coroutines
cannot be subclassed, so the methods of `ctx` return a proxy that refuses to be tested.

No object can refuse `is not None`, or being dropped. So `AppTester` and `clusterctl dev` also collect a handler's
calls, and fail it if it returns without having started one of them.

Frameworks use `inspect` to decide whether to await a callback or its result. So the proxies of a method and of its
coroutine both report the class and the attributes of what they stand for.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextvars import ContextVar
from functools import update_wrapper
from types import CoroutineType, FunctionType, MethodType
from typing import Any, NoReturn

from coordinator.common.model.errors import InvalidRequest

made_calls = ContextVar["list[_Call] | None"]("made_calls", default=None)
"""The coroutines that `must_be_awaited` methods have returned in this attempt, or None if they are not collected."""


def must_be_awaited[Class: type](owner: str) -> Callable[[Class], Class]:
    """Return a class decorator that turns a forgotten `await` on a public async method into an error.

    Type checkers see the class unchanged.

    Args:
        owner: The name of an instance in error messages, such as "ctx.state".
    """

    def decorate(kind: Class) -> Class:
        for name, member in list(vars(kind).items()):
            if inspect.iscoroutinefunction(member) and not name.startswith("_"):
                setattr(kind, name, _Method(member, f"{owner}.{name}"))
        return kind

    return decorate


def label_of(coroutine: object) -> str:
    """Return the name of the `must_be_awaited` method that has returned a coroutine, such as "ctx.step", or ""."""
    return coroutine._label if isinstance(coroutine, _Call) else ""


def refuse_unawaited(running: Iterable[asyncio.Task[Any]]) -> None:
    """Raise InvalidRequest if one of `made_calls` has not started, unless a `running` task is about to start it."""
    scheduled = {task.get_coro() for task in running}
    unstarted = [call for call in made_calls.get() or () if inspect.getcoroutinestate(call) == inspect.CORO_CREATED]
    forgotten = [call for call in unstarted if call not in scheduled]
    for call in forgotten:
        call.close()  # Otherwise Python would also warn that it was never awaited.
    if forgotten:
        label = label_of(forgotten[0])
        correction = _advice(label, is_in_thread=forgotten[0].is_from_thread)
        advice = f"{correction}, or call its `close()` to drop it on purpose"
        raise InvalidRequest(f"{label}(...) was never awaited, so it did nothing; {advice}")


def _is_in_thread() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return True
    return False


def _advice(label: str, *, is_in_thread: bool) -> str:
    """Return an error's advice on how to call the method `label`.

    A plain function runs in a thread, and cannot await.
    """
    if not is_in_thread:
        return f"write `await {label}(...)`"
    if label.startswith("ctx."):
        return f"in a plain function, write `ctx.blocking.{label.removeprefix('ctx.')}(...)`"
    return f"declare the function with `async def`, and write `await {label}(...)`"


class _Method:
    """An async method that returns a `_Call`."""

    __class__ = FunctionType  # type: ignore[assignment]

    def __init__(self, function: Callable[..., Coroutine[Any, Any, Any]], label: str) -> None:
        update_wrapper(self, function)
        self._function = function
        self._label = label

    def __get__(self, instance: object, kind: type | None = None) -> Any:
        return self._function if instance is None else MethodType(self, instance)

    def __call__(self, /, *args: Any, **kwargs: Any) -> _Call:
        call = _Call(self._function(*args, **kwargs), self._label)
        calls = made_calls.get()
        if calls is not None:
            call.is_from_thread = _is_in_thread()
            calls.append(call)
        return call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)


class _Call(Coroutine[Any, Any, Any]):
    """A proxy for a coroutine, which raises InvalidRequest if it is tested for truth or compared with a value."""

    __class__ = CoroutineType  # type: ignore[assignment]
    is_from_thread = False
    """Whether the method was called in a thread without an event loop. It is set only for calls in `made_calls`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], label: str) -> None:
        self._coroutine = coroutine
        self._label = label

    def __bool__(self) -> NoReturn:
        self._refuse("tested for truth")

    def __eq__(self, other: object) -> bool:
        # `ctx.wait_for("approval") != "no"` would always be true too. A library may compare with a sentinel.
        if isinstance(other, str | bytes | int | float | list | dict):
            self._refuse("compared with a value")
        return self is other

    __hash__ = object.__hash__

    def _refuse(self, action: str) -> NoReturn:
        self._coroutine.close()  # Otherwise Python would also warn that it was never awaited.
        advice = _advice(self._label, is_in_thread=_is_in_thread())
        raise InvalidRequest(f"{self._label}(...) was {action} without being awaited; {advice}")

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __repr__(self) -> str:
        return f"<call of {self._label} that was not awaited>"
