"""Tell an author about the asyncio tasks that a handler has left running when it returns.

Libraries leave tasks running on purpose, such as the reader of a connection pool. So a task is reported only if it runs
a call of `ctx`, `asyncio.to_thread`, or a function of the app's code.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from typing import Any

from worker_agent.runtime.app_code import AppCode, handler_package
from worker_agent.runtime.unawaited import label_of


def describe_leftovers(tasks: Iterable[asyncio.Task[Any]]) -> list[str]:
    """Return a message for each function that is still run by the tasks that the current handler has started."""
    running = [task for task in tasks if not task.done() and not task.cancelling()]
    messages = {_describe(task.get_coro()) for task in running}
    return sorted(filter(None, messages))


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
