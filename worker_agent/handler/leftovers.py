"""Tell an author about the asyncio tasks and threads that a handler has left running when it returns.

Libraries leave tasks running on purpose, such as the reader of a connection pool. So a task is reported only if it runs
a call of `ctx`, `asyncio.to_thread`, or a function of the app's code.
A thread is reported only if it has called a model.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
from collections.abc import Iterable
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.app_code import AppCode, handler_package
from worker_agent.runtime.unawaited import label_of

THREAD_EXIT_S = 2.0
"""How long a thread may take to end after the handler's return. One that has just delivered a result is still alive."""


async def refuse_running_threads(threads: Iterable[threading.Thread]) -> None:
    """Raise InvalidRequest unless some threads that have called a model end now.

    One that goes on may serve other users too, whose calls it would charge to the task that has started it.
    """
    deadline_s = time.monotonic() + THREAD_EXIT_S
    for thread in list(threads):
        if thread.is_alive():
            await asyncio.to_thread(thread.join, max(0, deadline_s - time.monotonic()))
        if thread.is_alive():
            raise InvalidRequest(
                f"the handler returned while the thread {thread.name!r} was still running, whose model calls were "
                "charged to this task, whomever they served; join it, or use a ThreadPoolExecutor, whose jobs are "
                "charged to the tasks that submit them"
            )


def describe_leftovers(tasks: Iterable[asyncio.Task[Any]]) -> list[str]:
    """Return a message for each function that is still run by the tasks that the current handler has started."""
    running = [task for task in tasks if not task.done() and not task.cancelling()]
    messages = {_describe(task.get_coro()) for task in running}
    return sorted(filter(None, messages))


def find_given_up(tasks: Iterable[asyncio.Task[Any]]) -> set[asyncio.Task[Any]]:
    """Return the tasks that `asyncio.gather` has left running, because another one failed.

    The handler has awaited those, and has chosen to go on without them.
    """
    started = [task for task in tasks if _has_started(task.get_coro())]
    # With this attribute, `gather` marks the tasks to which its caller has no reference.
    return {task for task in started if not getattr(task, "_log_destroy_pending", True)}


def _has_started(coroutine: object) -> bool:
    # A task may also run a compiled coroutine, which has no state to inspect. An eager task that has ended has none.
    return not inspect.iscoroutine(coroutine) or inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED


def _describe(coroutine: Any) -> str:
    code = getattr(coroutine, "cr_code", None)
    label = label_of(coroutine)
    if label:
        return _message(label, child="TASK")
    if code is asyncio.to_thread.__code__:
        return _message("asyncio.to_thread", child="TASK")
    if code and AppCode(handler_package.get()).includes(code.co_filename):
        place = f"{os.path.basename(code.co_filename)}:{code.co_firstlineno}"
        return _message(f"{code.co_name} ({place})", child=code.co_name)
    return ""


def _message(function: str, *, child: str) -> str:
    return (
        f"the handler returned while an asyncio task was still running {function}, whose work may be lost; await it, "
        "cancel it, or declare the work with @app.task and start it as a child task: "
        f"await ctx.submit({child}, {{...}})"
    )
