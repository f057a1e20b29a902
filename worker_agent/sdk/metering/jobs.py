"""Find the job that a worker loop is running.

Nothing reports that an item has passed through a list or a deque. But a job usually carries the future or event on
which its sender waits, and the loop that took it holds it in a local variable. Otherwise the loop itself shows
that it is a worker: it takes items from a global collection, and puts none back.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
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
_COLLECTIONS = (list, deque, set, queue.Queue, queue.SimpleQueue)
_TAKING = {"pop", "popleft", "get", "get_nowait", "clear"}
_PUTTING = {"append", "appendleft", "add", "extend", "insert", "put", "put_nowait"}
_LIBRARIES = ("worker_agent.sdk.", "coordinator.", "asyncio.", "agents.run", "langchain", "langgraph", "pydantic_")
"""The loops of these modules serve one task, but may still be running when it is interrupted."""
_SCHEDULERS = ("asyncio.events", "asyncio.base_events", "concurrent.futures.thread", "threading")


def held_replies(is_own: Callable[[Context], bool]) -> Iterator[Any]:
    """Yield the futures and events in the variables of the loops that are running the current code.

    `is_own` tells whether an asyncio task with that context has the same owner as the current code.
    """
    for frame in _callers(is_own):
        loops, names = _loops(frame.f_code)
        if any(frame.f_lasti in each for each in loops):
            found = list(_search(map(frame.f_locals.get, names), depth=2))
            if Context not in map(type, found):  # Otherwise its jobs bring their own contexts.
                yield from found


def drains_global(is_own: Callable[[Context], bool]) -> bool:
    """Return whether one of those loops takes jobs without a context from a collection that any task can fill."""
    for frame in _callers(is_own):
        for loop, names in _drained(frame.f_code):
            if frame.f_lasti in loop and _is_global_collection(frame, names):
                held = list(map(frame.f_locals.get, _loops(frame.f_code)[1]))
                held += [vars(each) for each in held if type(each).__dictoffset__]
                if Context not in map(type, _search(held, depth=2)):
                    return True
    return False


def waiting_loops(loop: asyncio.AbstractEventLoop, is_own: Callable[[Context], bool]) -> Iterator[str]:
    """Yield the names of the app's functions in whose loops an owner's asyncio tasks are waiting."""
    for task in asyncio.all_tasks(loop):
        # Python 3.11 shows a task's context only in the future that it awaits.
        callbacks = getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or ()
        if any(getattr(wake, "__self__", None) is task and is_own(context) for wake, context in callbacks):
            for frame in _frames(task):
                if str(frame.f_globals.get("__name__")).startswith(_LIBRARIES):
                    break
                if any(frame.f_lasti in each for each in _loops(frame.f_code)[0]):
                    yield frame.f_code.co_qualname


def _is_global_collection(frame: FrameType, names: tuple[str, ...]) -> bool:
    """Return whether a variable and its attributes lead through a global of the frame's module to a collection."""
    values = [frame.f_locals.get(names[0], frame.f_globals.get(names[0]))]
    for name in names[1:]:
        values.append(inspect.getattr_static(values[-1], name, None))
    is_collection = issubclass(type(values[-1]), _COLLECTIONS)
    return is_collection and not set(map(id, values)).isdisjoint(map(id, list(frame.f_globals.values())))


@lru_cache(2_048)
def _drained(code: CodeType) -> list[tuple[range, tuple[str, ...]]]:
    """Return each loop with what it takes items from, such as ("self", "jobs"), unless the function refills that."""
    loops, taken, refilled = _loops(code)[0], [], set()
    names: tuple[str, ...] = ()
    for each in dis.get_instructions(code) if loops else ():
        if names and each.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            if each.argval in _TAKING:
                taken += [(loop, names) for loop in loops if each.offset in loop]
            elif each.argval in _PUTTING:
                refilled.add(names)
            names += (each.argval,)
        elif "LOAD_FAST" in each.opname or each.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            names = each.argval[-1:] if isinstance(each.argval, tuple) else (each.argval,)
        else:
            names = ()
    return [(loop, names) for loop, names in taken if names not in refilled]


def _callers(is_own: Callable[[Context], bool]) -> Iterator[FrameType]:
    """Yield the frames of this thread or asyncio task, and those of the tasks that await it directly."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__") not in _SCHEDULERS:
        yield frame
        frame = frame.f_back
    futures: list[Any] = [asyncio.current_task()] if asyncio._get_running_loop() else []
    for future in islice(futures, ITEMS_MAX):
        for callback, context in getattr(future, "_callbacks", None) or ():
            if isinstance(callback, partial):  # `asyncio.wait_for` in Python 3.11.
                futures += filter(asyncio.isfuture, callback.args)
            elif isinstance(task := getattr(callback, "__self__", None), asyncio.Task) and is_own(context):
                futures.append(task)
                yield from _frames(task)


def _frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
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
