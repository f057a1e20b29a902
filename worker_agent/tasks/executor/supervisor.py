"""Keep handler processes running, and choose one for each attempt.

Attempts normally share a process, so a crash ends all of them and does not show which one caused it. Each of those
tasks runs its later attempts alone in a process. A task that always crashes thus costs another at most one attempt. A
task whose arguments or stored values are too large to decode in a shared process runs alone too.

Every process imports the code that the first one found (pinning.py). Only `clusterctl dev` changes it: `prepare` starts
a process with the files as they are now, and `switch` retires all others once that has worked.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from weakref import WeakValueDictionary

from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError, TimedOut
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.ticks import next_tick
from worker_agent.handler.commands import SPARE_OUTDATED, CodeSnapshot, ForgetUser
from worker_agent.process.confinement.plan import Confinement
from worker_agent.process.watchdog import Watchdog
from worker_agent.runtime.resources import SdkSettings
from worker_agent.tasks.executor.process import HandlerProcess, LoadedApp
from worker_agent.telemetry.recorded import RecordedMetrics

SHARED = ""
"""The process group of the pools that have no processes of their own."""
WEBHOOKS = "/webhooks"
"""The process group that serves webhooks and runs no tasks. No pool can have this name."""
STARTING = "the app is starting"
REMOVED = "a reload has removed the pool"
ISOLATED_MAX = 4
"""The limit on processes that run one attempt each. Waiting attempts do not count, which prevents a deadlock."""
ISOLATED_POLL_S = 0.05
TRIM_INTERVAL_S = 1.0
FORGET_TIMEOUT_S = 8.0
RETIRED_MAX = 4
"""Retired processes that may still be finishing attempts. Beyond this, replacements wait."""

_log = logging.getLogger(__name__)


class Supervisor:
    """Owns the handler processes of one instance."""

    def __init__(
        self,
        settings: WorkerSettings,
        sdk: SdkSettings,
        recorded: RecordedMetrics,
        on_change: Callable[[], None],
        confinement: Confinement,
    ) -> None:
        """Create a supervisor that calls `on_change` when `is_ready` may have changed."""
        self._settings = settings
        self._sdk = sdk
        self._recorded = recorded
        self._on_change = on_change
        self._confinement = confinement
        self._watchdog = Watchdog(grace_s=0.5)
        self._changed = asyncio.Event()
        self._processes: set[HandlerProcess] = set()
        self._first: HandlerProcess | None = None
        """A process that has imported the current code, and belongs to no group yet."""
        self._spares: list[HandlerProcess] = []
        self._candidate: HandlerProcess | None = None
        self._code: CodeSnapshot | None = None
        self._loops: list[asyncio.Task[None]] = []
        self._groups: dict[str, list[HandlerProcess]] = {}
        self._problems: dict[str, str] = {}
        self._keepers: list[asyncio.Task[None]] = []
        self._isolated: list[HandlerProcess] = []
        self._has_isolated = asyncio.Event()
        self._limits: tuple[float | None, float | None] = (None, None)
        self._isolating = asyncio.Lock()
        self._isolating_users: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def load(self) -> LoadedApp:
        """Import the app in the first process. See `HandlerProcess.load`."""
        self._watchdog.start()
        self._loops.append(asyncio.create_task(self._trim_isolated()))
        self._first = self._spawn()
        app = await self._first.load(None)
        self._code = app.code
        return app

    def warm_up(self) -> None:
        """Start the processes for the next reload: one for tasks, and one for webhooks if there are any."""
        self._spares = [each for each in self._spares if not each.retired.is_set()]
        while len(self._spares) < 1 + (WEBHOOKS in self._groups):
            self._spares.append(self._spawn(is_spare=True))

    def _take_spare(self) -> HandlerProcess:
        while self._spares:
            if not (process := self._spares.pop(0)).retired.is_set():
                return process
        return self._spawn()

    async def prepare(self) -> tuple[HandlerProcess, LoadedApp]:
        """Start a process with the code on the disk. Pass it to `switch`, or retire it. Raises ConfigError."""
        process = self._candidate = self._take_spare()
        try:
            app = await process.load(None)
            process.confine(*self._limits)
            await process.start()
        except BaseException as error:
            process.retire()
            if str(error) != SPARE_OUTDATED:
                raise
            for spare in self._spares:
                spare.retire()
            return await self.prepare()
        finally:
            self._candidate = None
        return process, app

    def abandon(self) -> None:
        """Make a running `prepare` fail, because its import may never end."""
        if self._candidate:
            self._candidate.kill("the files changed again")

    def switch(self, process: HandlerProcess, code: CodeSnapshot) -> None:
        """Switch new attempts to this code; running steps finish on the old. Call `start` before any `await`."""
        for keeper in self._keepers:
            keeper.cancel()
        self._first, self._code, self._keepers, self._groups, self._problems = process, code, [], {}, {}
        for old in self._processes - {process, *self._spares}:
            old.retire()

    def start(self, processes_by_pool: Mapping[str, int], problem: str = STARTING) -> None:
        """Start these pools' processes in the background. Meanwhile `pick` raises `problem`, or waits if it is ""."""
        sizes = {pool if count else SHARED: count or 1 for pool, count in processes_by_pool.items()}
        for group, size in sizes.items():
            self._groups[group], self._problems[group] = [], problem
            self._keepers += [asyncio.create_task(self._keep_running(group)) for _ in range(size)]

    async def close(self) -> None:
        """Stop all processes. Call this after the attempts have ended."""
        for task in (tasks := [*self._loops, *self._keepers]):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for process in self._processes:
            process.retire()
        await asyncio.gather(*(process.ended for process in self._processes))
        await self._watchdog.stop()

    @property
    def problem(self) -> str:
        """Why some pool has no process; empty if all have one or a routine replacement is under way."""
        return next((problem for group, problem in self._problems.items() if not self.is_ready(group)), "")

    def is_ready(self, pool: str) -> bool:
        """Return whether a pool has a process that takes attempts."""
        return bool(self._usable(pool))

    async def serving(self) -> list[HandlerProcess]:
        """Return the processes that take attempts, waiting for replacements. Raises ConfigError."""
        while not all(map(self.is_ready, self._groups)):
            if self.problem:
                raise ConfigError([self.problem])
            await self._changed.wait()
        return [process for group in self._groups for process in self._usable(group)]

    async def forget(self, user: str) -> None:
        """Make every process forget an erased user. Raises TimedOut."""
        started = {*self._isolated, *(process for group in self._groups.values() for process in group)}
        calls = [each.call(ForgetUser(user)) for each in started & self._processes]
        try:
            async with asyncio.timeout(FORGET_TIMEOUT_S):
                await asyncio.gather(*calls, return_exceptions=True)  # A process that has ended has forgotten.
        except TimeoutError:
            raise TimedOut(f"a handler process did not answer within {FORGET_TIMEOUT_S:g} s") from None

    async def pick(self, pool: str) -> HandlerProcess:
        """Return the pool's least busy process, waiting for a replacement. Raises ConfigError if that fails."""
        while not (usable := self._usable(pool)):
            problem = self._problems.get(group) if (group := self._group_of(pool)) in self._groups else REMOVED
            # A task can go to another instance, but a webhook's sender may not try again.
            if problem and (pool, problem) != (WEBHOOKS, STARTING):
                raise ConfigError([problem])
            await self._changed.wait()
        return min(usable, key=lambda process: len(process.attempts))

    async def pick_isolated(self, user: str = "") -> HandlerProcess:
        """Return a process for one attempt alone. Raises ConfigError.

        Start the attempt before awaiting anything else. Users take turns, and no user gets all of these processes.
        """
        async with self._isolating_users.setdefault(user, asyncio.Lock()):
            while user and self._isolated_users().count(user) >= ISOLATED_MAX - 1:  # noqa: ASYNC110
                await asyncio.sleep(ISOLATED_POLL_S)
            return await self._pick_isolated()

    def _isolated_users(self) -> list[str]:
        """Return the user of each isolated attempt that is not waiting."""
        return [each.user for process in self._isolated for each in process.attempts.values() if not each.is_waiting]

    async def _pick_isolated(self) -> HandlerProcess:
        async with self._isolating:
            while True:
                if self._isolated:  # A short attempt frees its process sooner than a new one can start.
                    await asyncio.sleep(ISOLATED_POLL_S)
                self._isolated = [process for process in self._isolated if not process.retired.is_set()]
                if idle := next((process for process in self._isolated if not process.attempts), None):
                    return idle
                if len(self._isolated_users()) < ISOLATED_MAX:
                    break
            process = await self._start_process()
            self._isolated.append(process)
            self._has_isolated.set()
            return process

    def restart(self) -> None:
        """Replace the processes that take attempts. Each one exits when its running attempts have ended."""
        for group in self._groups:
            for process in self._usable(group):
                process.retire()

    async def _trim_isolated(self) -> None:
        """Stop the isolated processes that are no longer needed."""
        while await self._has_isolated.wait():
            await next_tick(TRIM_INTERVAL_S)
            for process in self._isolated:
                if not process.attempts and not self._isolating.locked():
                    process.retire()
            if all(process.retired.is_set() for process in self._isolated):
                self._has_isolated.clear()

    def confine(self, cpu_cores: float | None, memory_gb: float | None) -> None:
        """Apply the instance's limits to the current and future processes. See `limit_process`."""
        self._limits = cpu_cores, memory_gb
        for process in self._processes:
            process.confine(cpu_cores, memory_gb)

    def _group_of(self, pool: str) -> str:
        return pool if pool in self._groups else SHARED

    def _usable(self, pool: str) -> list[HandlerProcess]:
        return [process for process in self._groups.get(self._group_of(pool), ()) if not process.retired.is_set()]

    def _spawn(self, is_spare: bool = False) -> HandlerProcess:
        process = HandlerProcess(
            self._settings,
            self._sdk,
            self._recorded,
            self._watchdog,
            self._notify,
            self._confinement,
            is_spare,
        )
        self._processes.add(process)
        process.ended.add_done_callback(lambda _: self._processes.discard(process))
        return process

    async def _start_process(self, may_be_spare: bool = False) -> HandlerProcess:
        """Return a started process. Raises ConfigError for any failure, and leaves no process behind."""
        process, self._first, code = self._first, None, self._code
        try:
            if process is None:
                process = self._take_spare() if may_be_spare else self._spawn()
                await process.load(code)
            process.confine(*self._limits)
            await process.start()
            if code is not self._code:
                raise ConfigError(["the app was reloaded while a process was starting"])
        except BaseException as error:
            if process is not None:
                process.retire()
            if isinstance(error, ConfigError) or not isinstance(error, Exception):
                raise
            raise ConfigError([f"cannot start a handler process: {type(error).__name__}: {error}"]) from error
        return process

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()
        self._on_change()

    def _count_retired(self) -> int:
        return sum(each.retired.is_set() and bool(each.attempts) for each in self._processes)

    async def _keep_running(self, group: str) -> None:
        backoff = Backoff(0.5, 30.0)
        while True:
            while not self._first and self._count_retired() > RETIRED_MAX:
                await self._changed.wait()
            try:
                # Use a spare only just after a reload. A later spare has preloaded libraries for the next version.
                process = await self._start_process(group == WEBHOOKS and self._problems.get(group) == "")
            except ConfigError as error:
                _log.error("%s", error)
                self._problems[group] = str(error)
                self._notify()
                await asyncio.sleep(backoff.next_s())
                continue
            self._problems.pop(group, None)
            self._groups[group].append(process)
            self._notify()
            await process.retired.wait()
            self._groups[group].remove(process)
            if process.has_worked:
                backoff.reset()
            else:  # No task caused this exit, so the next process may well exit too.
                await asyncio.sleep(backoff.next_s())
