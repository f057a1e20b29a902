"""Find out whether every branch of a handler is blocked in a wait.

asyncio does not tell who waits for whom, so this reads the stacks of the suspended tasks. A branch is a task that has
used `ctx`, holds it in a variable, or is awaited by a branch. The background tasks of libraries are therefore left out.
Whatever is not recognized counts as running: that only keeps a wait in memory, which is always correct.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import AsyncGeneratorType, CellType, MethodType
from typing import Any, NamedTuple
from weakref import WeakSet

_PASSIVE_MODULES = frozenset({"asyncio.locks", "asyncio.queues", "asyncio.taskgroups"})
"""A task that is suspended in one of these waits for another task of its handler."""
_GENERATOR_CALLS = frozenset({"async_generator_asend", "async_generator_athrow", "anext_awaitable"})

started_tasks: ContextVar[WeakSet[asyncio.Task[Any]] | None] = ContextVar("started_tasks", default=None)
"""Set for each attempt on a loop that uses `create_task`, so that a snapshot need not read every task of the loop."""


def create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create an asyncio task, and add it to `started_tasks`."""
    task, context = asyncio.Task(coroutine, loop=loop, **options), options.get("context")
    if (tasks := started_tasks.get() if context is None else context.get(started_tasks)) is not None:
        tasks.add(task)
    return task


def own_tasks() -> set[asyncio.Task[Any]]:
    """Return the unfinished asyncio tasks that may belong to the current attempt."""
    tasks = started_tasks.get()
    return asyncio.all_tasks() if tasks is None else {task for task in tasks if not task.done()}


class Snapshot(NamedTuple):
    """What the branches are doing. Two equal snapshots show that no callback was on its way between them."""

    awaited: dict[object, object]
    """Each unfinished branch or group of them, and what it awaits."""
    is_blocked: bool


def take_snapshot(
    callers: Iterable[object], others: Iterable[asyncio.Task[Any]], ctx: object, waiting: Collection[object]
) -> Snapshot:
    """Inspect the branches of one handler.

    Args:
        callers: The tasks and threads that have used `ctx`.
        others: Tasks that may be branches.
        waiting: The tasks and threads that are in a wait, and the callers for which they act.
    """
    unvisited = [*callers, *waiting]
    known = set(unvisited)
    unvisited += [task for task in others if task not in known and _holds(task, ctx)]
    awaited: dict[object, object] = {}
    is_blocked = True
    while unvisited:
        branch: Any = unvisited.pop()
        if branch in awaited or (not branch.is_alive() if isinstance(branch, threading.Thread) else branch.done()):
            continue
        target = awaited[branch] = getattr(branch, "_fut_waiter", None)
        if not isinstance(branch, asyncio.Task):
            unvisited += (members := getattr(branch, "_children", ()))  # Those of `gather`.
            is_blocked &= bool(members) or branch in waiting
            continue
        stack = list(_stack(branch))
        members, has_timer = _inspect(stack)
        unvisited += members
        if target is None or target.done() or has_timer:
            is_blocked = False
        elif branch not in waiting and not (stack and _is_passive(_frame(stack[-1]))):
            unvisited.append(target)
    return Snapshot(awaited, is_blocked)


def _stack(task: asyncio.Task[Any]) -> Iterator[Any]:
    """Yield the coroutines and async generators of a task, the innermost last."""
    awaited: Any = task.get_coro()
    while True:
        if type(awaited).__name__ in _GENERATOR_CALLS:
            awaited = next(iter(gc.get_referents(awaited)), None)  # No attribute leads to the generator.
        elif _frame(awaited):
            yield awaited
            awaited = awaited.ag_await if isinstance(awaited, AsyncGeneratorType) else awaited.cr_await
        else:
            return


def _frame(coroutine: Any) -> Any:
    return coroutine.ag_frame if isinstance(coroutine, AsyncGeneratorType) else getattr(coroutine, "cr_frame", None)


def _holds(task: asyncio.Task[Any], ctx: object) -> bool:
    for value in gc.get_referents(*_stack(task)):
        with suppress(ValueError):  # An empty cell.
            if (value.cell_contents if type(value) is CellType else value) is ctx:
                return True
    return False


def _is_passive(frame: Any) -> bool:
    module = frame.f_globals.get("__name__")
    return module in _PASSIVE_MODULES or (module == "asyncio.tasks" and frame.f_code.co_name in ("_wait", "wait_for"))


def _inspect(stack: list[Any]) -> tuple[list[object], bool]:
    """Return the futures that a task's enclosing calls wait for, and whether one of asyncio's timers can wake it."""
    members: list[object] = []
    has_timer = False
    for coroutine in stack:
        if (frame := _frame(coroutine)).f_globals.get("__name__") == "asyncio.tasks":
            variables = frame.f_locals
            members += filter(asyncio.isfuture, (*variables.get("fs", ()), variables.get("fut")))
            members += variables.get("todo", ())  # Those of `as_completed`.
            has_timer |= bool(variables.get("timeout") or variables.get("timeout_handle"))
    # The manager of an `async with` block is in no variable, but the coroutine refers to its `__aexit__`.
    for value in gc.get_referents(*stack):
        manager = value.__self__ if type(value) is MethodType else value
        if type(manager) is asyncio.TaskGroup:
            members += vars(manager)["_tasks"]
        elif type(manager) is asyncio.Timeout:
            has_timer |= manager.when() is not None and vars(manager)["_timeout_handler"] is not None
    return members, has_timer
