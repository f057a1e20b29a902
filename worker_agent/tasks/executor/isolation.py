"""Give a process of its own to an attempt that must not share one. supervisor.py says which attempts those are.

Invariant: an isolated process runs one attempt at a time. Another process is started only while fewer than
ISOLATED_MAX of them are working, and no user gets all of those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

from coordinator.common.runtime.ticks import next_tick
from worker_agent.tasks.executor.process import HandlerProcess

ISOLATED_MAX = 4
"""Waiting attempts do not count, or isolated parents could keep their isolated children from ever starting."""
POLL_S = 0.05
TRIM_INTERVAL_S = 1.0


class IsolatedProcesses:
    """The processes that run one attempt each. Run `keep_trimming` in the background."""

    def __init__(self, start_process: Callable[[], Awaitable[HandlerProcess]]) -> None:
        self.processes: list[HandlerProcess] = []
        self._start_process = start_process
        self._has_processes = asyncio.Event()
        self._picking = asyncio.Lock()
        self._user_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Only one attempt of each user waits for `_picking`, so that users take turns."""

    async def pick(self, user: str) -> HandlerProcess:
        """Return a process without attempts. Start the attempt before awaiting anything else. Raises ConfigError."""
        async with self._user_locks.setdefault(user, asyncio.Lock()):
            while user and self._working_users().count(user) >= ISOLATED_MAX - 1:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            async with self._picking:
                return await self._reuse_or_start()

    async def keep_trimming(self) -> None:
        """Stop the processes that are no longer needed."""
        while True:
            await self._has_processes.wait()
            await next_tick(TRIM_INTERVAL_S)
            for process in self.processes:
                if not process.attempts and not self._picking.locked():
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
                    return process
            if len(self._working_users()) < ISOLATED_MAX:
                break
        started = await self._start_process()
        self.processes.append(started)
        self._has_processes.set()
        return started

    def _working_users(self) -> list[str]:
        """Return the user of each attempt that is not waiting."""
        attempts = [attempt for process in self.processes for attempt in process.attempts.values()]
        return [attempt.user for attempt in attempts if not attempt.is_waiting]
