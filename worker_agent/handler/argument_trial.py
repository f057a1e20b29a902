"""Keep costly arguments from blocking the event loop that a handler shares with other users' tasks.

The owner's check is not enough, because pydantic has other worst cases: numbers whose hashes collide in a set or a
dictionary, and Python's backtracking patterns. So arguments that may be costly (see `Handler.is_cheap`) are first
validated in a forked copy of this process, which has the app's types and can be killed. Large arguments that are valid
but would still block the loop, or fill the memory, send their task to a process of its own.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from cachetools import TTLCache

from coordinator.common.model.errors import InvalidArguments
from coordinator.common.runtime.open_files import OPEN_FILES_MAX
from coordinator.features.blobs.reference import split_reference
from coordinator.fleet.tasks.json_budget import count_items
from worker_agent.common.argument_cost import CPU_S_MAX, SHARED_ITEMS_MAX, TOO_COSTLY, cpu_s_max
from worker_agent.common.fair_lock import FairLock
from worker_agent.common.protocol.requests import Invocation
from worker_agent.errors import NeedsOwnProcess, Throttled
from worker_agent.runtime.invoke import invoke
from worker_agent.sdk.handler import Handler

PENALTY_S = 2.0
"""How long a user's tasks with costly arguments are throttled after one took too long to validate.

Otherwise such tasks could fill every slot.
"""
BLOCKED_S_MAX = 10
"""The wall-clock limit of a forked validation process, which may deadlock on a lock that another thread held."""
COUNTED_CHARS = 256 << 10
"""The chunk size for counting the items of JSON text. One chunk blocks the event loop for under a millisecond."""
USER_BYTES_MAX = 256 << 20
"""The limit on the total size of the large arguments of one user's attempts in a shared process."""


class ArgumentDecoder:
    """Decodes the arguments of one process's tasks. Costly ones are decoded one at a time, and users take turns."""

    def __init__(self) -> None:
        self._fair_lock = FairLock()
        self._refused: TTLCache[str, None] = TTLCache(1_000, PENALTY_S)
        self._held_bytes = Counter[str]()

    @contextmanager
    def holding(self, invocation: Invocation) -> Iterator[None]:
        """Count an attempt's large arguments against its user within the block. Raises NeedsOwnProcess."""
        large = split_reference(invocation.arguments) if invocation.is_shared and invocation.user else None
        if not large:
            yield
            return
        _before, reference, _after = large
        held = Counter({invocation.user: reference.size_bytes})
        if self._held_bytes[invocation.user] + held.total() > USER_BYTES_MAX:
            raise NeedsOwnProcess("the user's other running tasks have large arguments too")
        self._held_bytes += held
        try:
            yield
        finally:
            self._held_bytes -= held

    async def decode(self, handler: Handler, arguments: str, user: str, is_shared: bool = False) -> dict[str, Any]:
        """Return `handler.decode(arguments)`. Raises Throttled, or InvalidArguments also if it would take long."""
        if handler.is_cheap(arguments):
            return handler.decode(arguments)
        async with self._fair_lock.hold(user):
            await self._try_decoding(handler, arguments, user, is_shared=is_shared)
            started_s = time.thread_time()
            try:
                return handler.decode(arguments)
            finally:
                await asyncio.sleep(2 * (time.thread_time() - started_s))  # Leave most of the time to other tasks.

    async def _try_decoding(self, handler: Handler, arguments: str, user: str, *, is_shared: bool) -> None:
        """Decode the arguments in a forked process to check their cost, whether or not they are valid.

        Raises NeedsOwnProcess or InvalidArguments if they cost too much, and Throttled if the user's arguments recently
        did.
        """
        if user and user in self._refused:
            raise Throttled(PENALTY_S, "the user's previous arguments took too long to validate")
        if is_shared and await _has_many_items(arguments):
            raise NeedsOwnProcess("its arguments have very many items")
        # Large arguments may take longer than CPU_S_MAX, but not in a process that other tasks need.
        allowed_s = cpu_s_max(len(arguments))
        allowed_here_s = CPU_S_MAX if is_shared else allowed_s
        if not await _exceeds_limit(lambda: handler.decode(arguments), allowed_here_s):
            return
        if allowed_s > allowed_here_s:
            raise NeedsOwnProcess("its arguments take long to decode")
        self._refused[user] = None
        raise InvalidArguments(f"invalid arguments for {handler.definition.name}: {TOO_COSTLY}")


async def _has_many_items(text: str) -> bool:
    """Return whether JSON has over SHARED_ITEMS_MAX items. Punctuation in a long string can also make this true."""
    if len(text) <= 2 * SHARED_ITEMS_MAX:  # An item and its comma take two characters.
        return False
    items = 0
    for start in range(0, len(text), COUNTED_CHARS):
        items += count_items(text[start : start + COUNTED_CHARS])
        await asyncio.sleep(0)
    return items > SHARED_ITEMS_MAX


async def _exceeds_limit(work: Callable[[], object], cpu_s: float) -> bool:
    """Call a function in a forked process, and return whether it ran out of CPU time or memory."""
    if sys.platform == "win32":
        return False
    # The warning is about threads; see BLOCKED_S_MAX.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()  # noqa: TID251 - this is not a daemon.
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
        # SIGPROF is the CPU limit, and SIGKILL the kernel's answer to a lack of memory.
        return os.waitstatus_to_exitcode(status) in (-signal.SIGPROF, -signal.SIGKILL)
    return False
