"""Let the processes that a reload has replaced finish their attempts, for a limited time.

An outdated process gets no new attempts, except the turns of its residents, and exits as soon as it has none. When its
grace period ends, its tasks stop between steps and continue on the new version, and its residents are put to sleep.

Invariant: at most VERSIONS_MAX versions are in their grace period, and none for longer than a later one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.tasks.executor.processes.process import HandlerProcess, RunningAttempt

VERSIONS_MAX = 4
"""The most old app versions that may be in their grace period at once.

Each takes the memory of the whole app, however few attempts it has left.
"""
LEAVING_RESIDENTS_MAX = 4
"""The most residents of old versions that are stopped at once, since each stores its files and may then restart."""


@dataclass(eq=False)
class _OldVersion:
    """The processes that one reload has replaced."""

    processes: Sequence[HandlerProcess]
    grace_ends_s: float = math.inf
    """When the grace period for running attempts ends, on the event loop's clock."""
    grace_timer: asyncio.TimerHandle | None = None

    def cancel_timer(self) -> None:
        if self.grace_timer:
            self.grace_timer.cancel()


class OutdatedProcesses:
    """The processes of earlier versions that still have attempts."""

    def __init__(self) -> None:
        self._in_grace: list[_OldVersion] = []
        """The replaced app versions that are still in their grace period, oldest first."""
        self._departures = asyncio.Semaphore(LEAVING_RESIDENTS_MAX)
        self._background = BackgroundTasks()

    def add(self, processes: Sequence[HandlerProcess], grace_s: float) -> None:
        """Mark the processes that a reload has just replaced as outdated, and give their attempts `grace_s` to end."""
        for process in processes:
            process.outdate()
            for attempt in list(process.attempts.values()):
                if attempt.is_listener:  # It would keep the old version for the whole grace period.
                    attempt.leave()
        self._in_grace.append(_OldVersion(processes))
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + grace_s
        working_count = 0
        for version in reversed(self._in_grace.copy()):
            has_attempts = any(process.attempts for process in version.processes)
            if has_attempts:
                working_count += 1
            if not has_attempts or working_count > VERSIONS_MAX:
                self._end_grace(version)
            elif ends_s < version.grace_ends_s:
                version.cancel_timer()
                version.grace_ends_s = ends_s
                version.grace_timer = loop.call_at(ends_s, self._end_grace, version)

    async def close(self) -> None:
        """Stop watching. The caller stops the processes."""
        for version in self._in_grace:
            version.cancel_timer()
        await self._background.close()

    def _end_grace(self, version: _OldVersion) -> None:
        version.cancel_timer()
        self._in_grace.remove(version)
        for process in version.processes:
            self._background.spawn(self._empty(process))

    async def _empty(self, process: HandlerProcess) -> None:
        """Tell a process's attempts to move to the new version, and then retire the process.

        Residents stop a few at a time, and each keeps serving turns until then.
        """
        for attempt in list(process.attempts.values()):
            if not attempt.is_resident:
                attempt.leave()
        residents = [attempt for attempt in process.attempts.values() if attempt.is_resident]
        await asyncio.gather(*(self._put_to_sleep(resident, process) for resident in residents))
        process.retire()

    async def _put_to_sleep(self, resident: RunningAttempt, process: HandlerProcess) -> None:
        async with self._departures:
            if resident in process.attempts.values():
                resident.leave()
                await asyncio.wait([resident.task])
