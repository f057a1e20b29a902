"""Tell an author about the asyncio tasks that a handler has left running when it returns.

Libraries leave tasks running on purpose, such as the reader of a connection pool. So a task is reported only if it runs
a call of `ctx`, `asyncio.to_thread`, or a function of the app's code as pinning.py defines it.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from coordinator.common.runtime.sources import FRAMEWORK
from worker_agent.handler.libraries import Libraries
from worker_agent.runtime.unawaited import label_of

_FRAMEWORK_PREFIXES = tuple(os.path.join(path, "") for path in FRAMEWORK)


class Leftovers:
    """Describes the unfinished tasks of one app's handlers."""

    def describe(self, tasks: Iterable[asyncio.Task[Any]], package: str) -> list[str]:
        """Return a warning for each function that some of these tasks still run.

        Args:
            tasks: What a handler has started.
            package: The handler's top-level package.
        """
        running = [task for task in tasks if not task.done() and not task.cancelling()]
        warnings = {self._describe(task.get_coro(), package) for task in running}
        return sorted(filter(None, warnings))

    def _describe(self, coroutine: Any, package: str) -> str:
        code = getattr(coroutine, "cr_code", None)
        label = label_of(coroutine)
        if label:
            return _warning(label, child="TASK")
        if code is asyncio.to_thread.__code__:
            return _warning("asyncio.to_thread", child="TASK")
        if code and self._is_app_file(code.co_filename, package):
            place = f"{os.path.basename(code.co_filename)}:{code.co_firstlineno}"
            return _warning(f"{code.co_name} ({place})", child=code.co_name)
        return ""

    def _is_app_file(self, path: str, package: str) -> bool:
        if path not in self._libraries:
            return True
        if path.startswith(_FRAMEWORK_PREFIXES):  # It is the package of the examples.
            return False
        # The app itself may be installed.
        module = sys.modules.get(package)
        directories = tuple(os.path.join(each, "") for each in getattr(module, "__path__", ()))
        return path.startswith(directories) or path == getattr(module, "__file__", None)

    @cached_property
    def _libraries(self) -> Libraries:
        return Libraries()


def _warning(function: str, *, child: str) -> str:
    return (
        f"the handler returned while an asyncio task was still running {function}, whose work may be lost; await it, "
        f"or declare the work with @app.task and start it as a child task: await ctx.submit({child}, {{...}})"
    )
