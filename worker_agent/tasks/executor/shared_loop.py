"""The event loop of a handler process, which no single handler can stop or clear."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Coroutine
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from worker_agent.sdk.logs import AttemptLog, current_logs


def new_shared_loop() -> asyncio.AbstractEventLoop:
    """Return a loop on which `asyncio.all_tasks` shows a handler only its own tasks. Call it before the import.

    Code written for a process of its own often cancels or awaits all tasks when it is done.
    """
    loop: asyncio.AbstractEventLoop
    try:
        from uvloop import new_event_loop
    except ImportError:
        loop = asyncio.new_event_loop()
    else:
        loop = new_event_loop()
    owners: WeakKeyDictionary[asyncio.Task[Any], tuple[AttemptLog, ...]] = WeakKeyDictionary()
    by_log: WeakKeyDictionary[AttemptLog, WeakSet[asyncio.Task[Any]]] = WeakKeyDictionary()
    shared, all_tasks = loop, asyncio.all_tasks

    def create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        context = options.get("context")
        if owner := current_logs.get() if context is None else context.get(current_logs):
            owners[task] = owner
            by_log.setdefault(owner[0], WeakSet()).add(task)
        return task

    def own_tasks(loop: asyncio.AbstractEventLoop | None = None) -> set[asyncio.Task[Any]]:
        if not (owner := current_logs.get()) or (loop or asyncio.get_running_loop()) is not shared:
            return all_tasks(loop)
        return {task for task in by_log.get(owner[0], ()) if owners[task] == owner and not task.done()}

    loop.set_task_factory(create_task)
    asyncio.all_tasks = asyncio.tasks.all_tasks = own_tasks
    return loop


def run_to_end(loop: asyncio.AbstractEventLoop, main: Coroutine[Any, Any, None]) -> None:
    """Run `main`, and resume the loop whenever something else stops it."""
    asyncio.set_event_loop(loop)
    with asyncio.Runner(loop_factory=lambda: loop):  # It cancels the remaining tasks and closes the loop.
        task = loop.create_task(main)
        task.add_done_callback(lambda _: loop.stop())
        while not task.done():
            try:
                loop.run_forever()
            except (KeyboardInterrupt, SystemExit):  # asyncio lets these out of any task or callback.
                traceback.print_exc()
        task.result()
