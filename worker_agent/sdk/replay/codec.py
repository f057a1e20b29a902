"""Encode and decode an attempt's values without holding up the other tasks of a shared process.

1. Work on few items runs at once, on the event loop.
2. Other work starts again in its user's thread, in a form that releases the GIL (see pacing.py). The attempt's later
   work waits for it, so calls of `ctx` take effect in the order in which they were made. Meanwhile other
   branches run. The value's outer containers are copied for that reason, and a change to any other part is an error.
3. A stored value with very many items would also fill the memory and slow down the garbage collector. The attempt
   moves to a process of its own before it is decoded, unless that would repeat an effect.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import cached_property, partial
from itertools import islice
from typing import Any, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.pacing import OverBudget, Pace, current_pace
from worker_agent.sdk.replay.contents import contents, is_unchanged

P = ParamSpec("P")
T = TypeVar("T")

LOOP_ITEMS_MAX = 20_000
"""What one attempt may handle in one turn of the event loop: about 10 ms."""
SHARED_ITEMS_MAX = 500_000
"""Decoding this many small values takes a few tenths of a second and up to 100 MB."""

_threads: WeakValueDictionary[str, ThreadPoolExecutor] = WeakValueDictionary()
"""By user, so that nobody waits for another's value or gets more of the GIL with more tasks."""


class Codec:
    """Runs the JSON work of one attempt. The functions must have no effects, because they may start again."""

    def __init__(
        self,
        user: str = "",
        move: Callable[[], Awaitable[None]] | None = None,
        has_branches: Callable[[], bool] = lambda: False,
    ) -> None:
        """`move` raises NeedsOwnProcess if that is safe. It is None if the process is not shared."""
        self._user = user
        self._move = move
        self._has_branches = has_branches
        self._loop_pace = Pace(LOOP_ITEMS_MAX)
        self._is_renewing = False
        self._queued = 0
        self._queue = asyncio.Lock()

    async def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function that encodes or decodes."""
        return await self._run(partial(function, *args, **kwargs), math.inf)

    async def read(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `run`, for decoding what another attempt can fetch again. Raises NeedsOwnProcess."""
        return await self._run(partial(function, *args, **kwargs), SHARED_ITEMS_MAX)

    async def catch_up(self) -> None:
        """Wait for the work of earlier calls."""
        if self._queued:
            await self.run(lambda: None)

    async def _run(self, work: partial[T], items_max: float) -> T:
        if self._move is None:
            return work()
        if was_first := not self._queued:
            try:
                return self._on_loop(work)
            except OverBudget:
                pass
        args, kwargs = inputs = _detach(list(work.args), work.keywords)
        before = contents(inputs) if self._has_branches() else None
        work = partial(work.func, *args, **kwargs)
        checked = work if before is None else partial(_check_after, work, inputs, before)
        return await self._in_order(checked, items_max, was_first)

    async def _in_order(self, work: Callable[[], T], items_max: float, was_first: bool) -> T:
        assert self._move is not None
        self._queued += 1
        try:
            async with self._queue:
                if not was_first:
                    with suppress(OverBudget):
                        return self._on_loop(work)
                with suppress(OverBudget):
                    return await self._in_thread(work, items_max)
                await self._move()
                return await self._in_thread(work, math.inf)
        finally:
            self._queued -= 1

    def _on_loop(self, work: Callable[[], T]) -> T:
        token = current_pace.set(self._loop_pace)
        try:
            return work()
        finally:
            current_pace.reset(token)
            if self._loop_pace.items > LOOP_ITEMS_MAX // 20 and not self._is_renewing:  # Small turns skip this.
                self._is_renewing = True
                asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._loop_pace.items, self._is_renewing = 0, False

    async def _in_thread(self, work: Callable[[], T], items_max: float) -> T:
        context, pace = copy_context(), Pace(items_max, is_background=True)
        context.run(current_pace.set, pace)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, context.run, work)
        finally:
            pace.items_max = -1  # Stops the work of a cancelled call.

    @cached_property
    def _thread(self) -> ThreadPoolExecutor:
        return _threads.setdefault(self._user, ThreadPoolExecutor(1, "codec"))


def _check_after(work: Callable[[], T], inputs: object, before: list[list[object]]) -> T:
    result = work()
    if not is_unchanged(inputs, before):
        raise InvalidRequest(
            "another branch of the handler changed a value while `ctx` was encoding it; "
            "pass a copy, or await the call before you change the value"
        )
    return result


def _detach(*values: object) -> list[Any]:
    """Copy the outer lists and dictionaries of values, which other branches may change before they are encoded."""
    copies, items_left = list(values), LOOP_ITEMS_MAX
    unvisited = deque[Any]([copies])
    while unvisited and items_left > 0:
        container = unvisited.popleft()
        for key in islice(container if type(container) is dict else range(len(container)), items_left):
            if type(member := container[key]) in (list, dict) and items_left > 0:
                container[key] = member.copy()
                unvisited.append(container[key])
                items_left -= len(member) // 100
            items_left -= 1
    return copies
