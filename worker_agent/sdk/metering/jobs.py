"""Find the job that a worker loop is running.

Nothing reports that an item has passed through a list or a deque. But a job usually carries the future or event on
which its sender waits, and the loop that took it holds it in a local variable.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextvars import Context
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from itertools import islice
from types import CodeType, FrameType
from typing import Any

ITEMS_MAX = 16
"""How much of each container to search."""
_REPLIES = (asyncio.Future, asyncio.Event, Future, threading.Event)
_SCHEDULERS = ("asyncio.events", "asyncio.base_events", "concurrent.futures.thread", "threading")


def held_replies() -> Iterator[Any]:
    """Yield the futures and events in the variables of the loops that are running the current code."""
    for frame in _callers():
        loops, names = _loops(frame.f_code)
        if any(frame.f_lasti in each for each in loops):
            found = list(_search(map(frame.f_locals.get, names), depth=2))
            if Context not in map(type, found):  # Otherwise its jobs bring their own contexts.
                yield from found


def _callers() -> Iterator[FrameType]:
    """Yield the frames of this thread or asyncio task, and those of the tasks that await it directly."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__") not in _SCHEDULERS:
        yield frame
        frame = frame.f_back
    futures: list[Any] = [asyncio.current_task()] if asyncio._get_running_loop() else []
    for future in islice(futures, ITEMS_MAX):
        for callback, _ in getattr(future, "_callbacks", None) or ():
            if isinstance(callback, partial):  # `asyncio.wait_for` in Python 3.11.
                futures += filter(asyncio.isfuture, callback.args)
            elif isinstance(task := getattr(callback, "__self__", None), asyncio.Task):
                futures.append(task)
                coroutine: Any = task.get_coro()
                while frame := getattr(coroutine, "cr_frame", None):
                    yield frame
                    coroutine = coroutine.cr_await


@lru_cache(2_048)
def _loops(code: CodeType) -> tuple[list[range], set[str]]:
    """Return the offsets of a function's loops, and the variables that they assign."""
    instructions = list(dis.get_instructions(code))
    # The exception is the jump within an `await`.
    jumps = (each for each in instructions if "JUMP_BACKWARD" in each.opname and "NO_INTERRUPT" not in each.opname)
    loops, names = [range(each.argval, each.offset) for each in jumps], set[str]()
    for each in instructions:
        if each.opname.startswith(("STORE_FAST", "STORE_DEREF")) and any(each.offset in loop for loop in loops):
            names.update(each.argval if isinstance(each.argval, tuple) else [each.argval])
    return loops, names


def _search(values: Iterable[Any], depth: int) -> Iterator[object]:
    for value in values:
        kind = type(value)  # `isinstance` would run the code of a lazy proxy.
        if issubclass(kind, (*_REPLIES, Context)):
            yield value
        elif depth and issubclass(kind, tuple | list | dict):
            yield from _search(
                list(islice(dict.values(value) if issubclass(kind, dict) else value, ITEMS_MAX)), depth - 1
            )
        elif depth and is_dataclass(kind):
            yield from _search((getattr(value, each.name, None) for each in fields(kind)), depth - 1)
