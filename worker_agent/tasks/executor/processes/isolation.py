"""Keep the attempts that may harm others out of the shared processes.

A crash ends all attempts in a process, and does not show which one caused it. So it uses up no attempt, and the tasks
are divided into *crash groups*, each of which is retried in a process of its own. A group that crashes is divided
again. A task that always crashes is thus alone after at most five crashes among 1,000 tasks, and only then do its
crashes count. Three of four other tasks are interrupted just once.

A task whose arguments or stored values are too large to decode in a shared process runs alone too.

Invariant: an isolated process runs one attempt, or attempts of one group. Another process is started only while fewer
than `working_max` of them are working, and one user's lone attempts never get all of those.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary, WeakValueDictionary

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import CrashGroup
from coordinator.common.runtime.ticks import next_tick
from worker_agent.tasks.executor.processes.process import HandlerProcess

GROUPS_PER_CRASH = 4
USER_PROCESSES_MAX = 3
POLL_S = 0.05
TRIM_INTERVAL_S = 1.0


def next_crash_group(assignment: TaskAssignment, *, process_id: str, position: int, suspects: int) -> CrashGroup | None:
    """Return the group in which to retry an attempt whose process has crashed, or None if the crash counts as its own.

    Args:
        position: The attempt's index among the `suspects`.
        suspects: The number of attempts that the process had.
    """
    # A turn runs in its resident's process whatever its group. Its groups must still shrink, or it would never fail.
    if assignment.isolate:
        return None
    if assignment.HasField("crash_group"):
        suspects = min(suspects, assignment.crash_group.size)
    if suspects == 1:
        return None
    return CrashGroup(id=f"{process_id}/{position % GROUPS_PER_CRASH}", size=math.ceil(suspects / GROUPS_PER_CRASH))


class IsolatedProcesses:
    """The processes that each run one attempt or one crash group. Run `keep_trimming` in the background."""

    def __init__(self, start_process: Callable[[], Awaitable[HandlerProcess]], working_max: int) -> None:
        self.processes: list[HandlerProcess] = []
        self._start_process = start_process
        self._working_max = working_max
        self._group_ids: WeakKeyDictionary[HandlerProcess, str] = WeakKeyDictionary()
        """The id of the crash group that each process runs. Processes for a single attempt have no entry."""
        self._has_processes = asyncio.Event()
        self._picking = asyncio.Lock()
        self._user_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock per user, so that only one of a user's attempts waits for `_picking` and users take turns."""
        self._group_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock per crash group id, so that the group's other attempts wait while the first one gets a process."""

    async def pick(self, user: str) -> HandlerProcess:
        """Return a process without attempts. Start the attempt before awaiting anything else. Raises ConfigError."""
        async with self._user_locks.setdefault(user, asyncio.Lock()):
            while user and self._count_lone_attempts(user) >= USER_PROCESSES_MAX:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            async with self._picking:
                return await self._reuse_or_start()

    async def pick_for_group(self, group_id: str) -> HandlerProcess:
        """Like `pick`, but return the same process for all attempts of a crash group."""
        async with self._group_locks.setdefault(group_id, asyncio.Lock()):
            for process, its_group_id in self._group_ids.items():
                if its_group_id == group_id and not process.retired.is_set() and not process.is_outdated:
                    return process
            async with self._picking:
                process = await self._reuse_or_start()
            self._group_ids[process] = group_id
            return process

    async def keep_trimming(self) -> None:
        """Stop the processes that are no longer needed."""
        while True:
            await self._has_processes.wait()
            await next_tick(TRIM_INTERVAL_S)
            for process in self.processes:
                if not process.attempts and not process.stopped_calls and not self._picking.locked():
                    process.retire()
            if all(process.retired.is_set() for process in self.processes):
                self._has_processes.clear()

    async def _reuse_or_start(self) -> HandlerProcess:
        while True:
            if self.processes:  # A short attempt frees its process sooner than a new one can start.
                await asyncio.sleep(POLL_S)
            self.processes = [process for process in self.processes if not process.retired.is_set()]
            for process in self.processes:
                if not process.attempts:
                    self._group_ids.pop(process, None)
                    return process
            if sum(map(_is_working, self.processes)) < self._working_max:
                break
        started = await self._start_process()
        self.processes.append(started)
        self._has_processes.set()
        return started

    def _count_lone_attempts(self, user: str) -> int:
        """Count a user's attempts that have a process to themselves, and are not waiting."""
        lone = [process for process in self.processes if process not in self._group_ids]
        attempts = [attempt for process in lone for attempt in process.attempts.values()]
        return sum(attempt.user == user and not attempt.is_waiting for attempt in attempts)


def _is_working(process: HandlerProcess) -> bool:
    """Return whether a process has an attempt that is not waiting.

    Waiting attempts do not count, or isolated parents could keep their isolated children from ever starting.
    """
    return any(not attempt.is_waiting for attempt in process.attempts.values())
