"""Turn a forgotten `await` into an error.

A coroutine is always true, so `if ctx.wait_for("approval"):` would go on without an approval. Python's coroutines
cannot be subclassed, so the methods of `ctx` return a proxy that refuses to be tested.

No object can refuse `is not None`, or being dropped. So an attempt also keeps the calls that have not started. One that
the handler has dropped fails the task before its next effect or commit. One that it still holds may be awaited later,
and fails the task only when the handler returns.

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
from typing import Any, NamedTuple, NoReturn

from coordinator.common.model.errors import InvalidRequest


class _Origin(NamedTuple):
    """How a call was made."""

    label: str
    is_in_thread: bool


class UnstartedCalls:
    """The coroutines that `must_be_awaited` methods have returned in one attempt, and that have not been started."""

    def __init__(self) -> None:
        self.origins: dict[Coroutine[Any, Any, Any], _Origin] = {}
        self.dropped: list[Coroutine[Any, Any, Any]] = []
        """Those to which the handler no longer refers."""

    def explain_dropped(self) -> InvalidRequest:
        """Return the error for `dropped`."""
        return self._explain(self.dropped)

    def refuse_any(self, running: Iterable[asyncio.Task[Any]]) -> None:
        """Raise InvalidRequest if there is such a call, unless a `running` task is about to start it."""
        if not self.origins:
            return
        calls = [task.get_coro() for task in running]
        scheduled = {call._coroutine for call in calls if isinstance(call, _Call)}
        forgotten = [coroutine for coroutine in self.origins if coroutine not in scheduled]
        if forgotten:
            raise self._explain(forgotten)

    def excuse(self) -> None:
        """Forget the calls that are still held. An asyncio task that was stopped may have been about to await them."""
        self.origins = {coroutine: self.origins[coroutine] for coroutine in self.dropped}

    def excuse_if_cancelled(self, task: asyncio.Task[Any]) -> None:
        """Call `excuse` if a finished asyncio task was cancelled."""
        if task.cancelled():
            self.excuse()

    def close_dropped(self) -> None:
        """Keep Python from warning about the calls that an exception has dropped on its way out of the handler."""
        for coroutine in self.dropped:
            coroutine.close()

    def _explain(self, forgotten: list[Coroutine[Any, Any, Any]]) -> InvalidRequest:
        for coroutine in forgotten:
            coroutine.close()  # Otherwise Python would also warn that it was never awaited.
        label, is_in_thread = self.origins[forgotten[0]]
        advice = f"{_advice(label, is_in_thread=is_in_thread)}, or call its `close()` to drop it on purpose"
        return InvalidRequest(f"{label}(...) was never awaited, so it did nothing; {advice}")


unstarted_calls = ContextVar[UnstartedCalls | None]("unstarted_calls", default=None)
"""Those of the current attempt, or None if they are not collected."""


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
        return _Call(self._function(*args, **kwargs), self._label, unstarted_calls.get() or UnstartedCalls())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)


class _Call(Coroutine[Any, Any, Any]):
    """A proxy for a coroutine, which raises InvalidRequest if it is tested for truth or compared with a value."""

    __class__ = CoroutineType  # type: ignore[assignment]

    def __init__(self, coroutine: Coroutine[Any, Any, Any], label: str, unstarted: UnstartedCalls) -> None:
        self._coroutine = coroutine
        self._label = label
        self._unstarted = unstarted
        unstarted.origins[coroutine] = _Origin(label, _is_in_thread())

    def __del__(self) -> None:
        if self._coroutine in self._unstarted.origins:
            self._unstarted.dropped.append(self._coroutine)

    def __bool__(self) -> NoReturn:
        self._refuse("tested for truth")

    def __eq__(self, other: object) -> bool:
        # `ctx.wait_for("approval") != "no"` would always be true too. A library may compare with a sentinel.
        if isinstance(other, str | bytes | int | float | list | dict):
            self._refuse("compared with a value")
        return self is other

    __hash__ = object.__hash__

    def _refuse(self, action: str) -> NoReturn:
        self.close()  # Otherwise Python would also warn that it was never awaited.
        advice = _advice(self._label, is_in_thread=_is_in_thread())
        raise InvalidRequest(f"{self._label}(...) was {action} without being awaited; {advice}")

    def __await__(self) -> Generator[Any, None, Any]:
        self._unstarted.origins.pop(self._coroutine, None)
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        self._unstarted.origins.pop(self._coroutine, None)
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._unstarted.origins.pop(self._coroutine, None)
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._unstarted.origins.pop(self._coroutine, None)
        self._coroutine.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __repr__(self) -> str:
        return f"<call of {self._label} that was not awaited>"
