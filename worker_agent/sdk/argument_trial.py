"""Keep costly arguments from blocking the event loop that a handler shares with other users' tasks.

The dispatcher's check is not enough, because pydantic has other worst cases: numbers whose hashes collide in a set or a
dictionary, and Python's backtracking patterns. So doubtful arguments are first validated in a forked copy of this
process, which has the app's types and can be killed.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from cachetools import TTLCache

from coordinator.common.model.errors import InvalidArguments
from coordinator.common.runtime.fair_lock import FairLock
from coordinator.common.runtime.open_files import OPEN_FILES_MAX
from worker_agent.sdk.argument_cost import TOO_COSTLY, cpu_s_max
from worker_agent.sdk.errors import Throttled
from worker_agent.sdk.handler import Handler
from worker_agent.sdk.invoke import invoke

PENALTY_S = 2.0
"""After a refusal, the user's other doubtful tasks wait this long without a slot. They could fill every slot."""
BLOCKED_S_MAX = 10
"""Ends a copy that waits for a lock whose thread was not copied."""


class ArgumentDecoder:
    """Decodes the arguments of one process's tasks. Users take turns at the doubtful ones."""

    def __init__(self) -> None:
        self._turns = FairLock()
        self._refused: TTLCache[str, None] = TTLCache(1_000, PENALTY_S)

    async def decode(self, handler: Handler, arguments: str, user: str) -> dict[str, Any]:
        """Return `handler.decode(arguments)`. Raises Throttled, or InvalidArguments also if it would take long."""
        if handler.is_cheap(arguments):
            return handler.decode(arguments)
        async with self._turns.hold(user):
            if user and user in self._refused:
                raise Throttled(PENALTY_S, "the user's previous arguments took too long to validate")
            if await _exceeds_limit(lambda: handler.decode(arguments), cpu_s_max(len(arguments))):
                self._refused[user] = None
                raise InvalidArguments(f"invalid arguments for {handler.definition.name}: {TOO_COSTLY}")
            started_s = time.thread_time()
            try:
                return handler.decode(arguments)
            finally:
                await asyncio.sleep(2 * (time.thread_time() - started_s))  # Leave most of the time to other tasks.


async def _exceeds_limit(work: Callable[[], object], cpu_s: float) -> bool:
    if sys.platform == "win32":
        return False
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # About threads; see BLOCKED_S_MAX.
        child = os.fork()
    if not child:
        try:
            gc.disable()  # A collection would copy the whole heap.
            os.closerange(0, OPEN_FILES_MAX)  # The app's validators must not use the parent's connections.
            for number in (signal.SIGPROF, signal.SIGALRM):
                signal.signal(number, signal.SIG_DFL)
            signal.alarm(BLOCKED_S_MAX)
            signal.setitimer(signal.ITIMER_PROF, cpu_s)
            work()
        finally:
            os._exit(0)
    with suppress(ChildProcessError):  # The app reaps all children.
        _, status = await invoke(os.waitpid, child, 0)
        return os.waitstatus_to_exitcode(status) in (-signal.SIGPROF, -signal.SIGKILL)
    return False
