"""Derive the blocking API from the asyncio API.

Each operation is implemented once, as a coroutine. Its blocking form takes one line and keeps the signature, the types
and the docstring:

    class NodesClient(Blocking[AsyncNodesClient]):
        drain = blocking(AsyncNodesClient.drain)

Use `blocking_iterator` for an async generator.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from functools import wraps
from typing import Any, Concatenate

from coordinator.common.rpc.batch_reader import BATCH_ITEMS_MAX
from coordinator.common.rpc.loop_thread import LoopThread


class Blocking[Wrapped]:
    """A thread-safe, blocking view of an asyncio object."""

    def __init__(self, wrapped: Wrapped, loop: LoopThread) -> None:
        self._wrapped = wrapped
        self._loop = loop


def blocking[Wrapped, **P, Result](
    method: Callable[Concatenate[Wrapped, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Blocking[Wrapped], P], Result]:
    """Convert an async method to one that waits for the result."""

    @wraps(method)
    def call(self: Blocking[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> Result:
        return self._loop.run(method(self._wrapped, *args, **kwargs))

    return call


def blocking_iterator[Wrapped, **P, Result](
    method: Callable[Concatenate[Wrapped, P], AsyncGenerator[Result]], *, reads_ahead: bool = True
) -> Callable[Concatenate[Blocking[Wrapped], P], Generator[Result]]:
    """Convert an async generator method to a generator method.

    Args:
        method: The async generator.
        reads_ahead: Take all items that are ready at once, which also starts the next read. Turn this off if each item
            is a whole response: it saves nothing then, and the next item would be held in memory and grow stale.
    """
    batch_items_max = BATCH_ITEMS_MAX if reads_ahead else 1

    @wraps(method)
    def call(self: Blocking[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> Generator[Result]:
        return self._loop.iterate(method(self._wrapped, *args, **kwargs), batch_items_max)

    return call
