"""The processes of a new version of the app, from its import until a reload switches to them or gives up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from coordinator import __version__
from coordinator.common.model.errors import ConfigError
from worker_agent.common.protocol.commands import CodeSnapshot
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.processes.process import HandlerProcess, LoadedApp

SHARED = ""
"""The process group of the pools that have no processes of their own."""
WEBHOOKS = "/webhooks"
"""The process group that serves webhooks and runs no tasks. No pool can have this name."""
URGENT = "/urgent"
"""The process group for the P0 attempts of the pools in SHARED. While it has no process, they run in SHARED."""

LoadProcess = Callable[[AppEnvironment, CodeSnapshot | None], Awaitable[tuple[HandlerProcess, LoadedApp]]]


def group_sizes(processes_by_pool: Mapping[str, int]) -> dict[str, int]:
    """Return the number of processes of each group. The pools that ask for none share one."""
    sizes = {}
    for pool, count in processes_by_pool.items():
        if count:
            sizes[pool] = count
        else:
            sizes[SHARED] = 1
    return sizes


class Candidate:
    """The handler processes of a new app version that gets no attempts yet.

    Call `load` and `start` in a `with` block. Leaving it stops the processes that `take_groups` has not taken.
    """

    def __init__(self, environment: AppEnvironment, load_process: LoadProcess, *, shared_count: int) -> None:
        self.environment = environment
        self.code: CodeSnapshot | None = None
        self._load_process = load_process
        self._shared_count = shared_count
        self._processes: list[HandlerProcess] = []
        self._groups: dict[str, list[HandlerProcess]] = {}

    def __enter__(self) -> Candidate:
        return self

    def __exit__(self, *exc_info: object) -> None:
        for process in self._processes:
            process.retire()

    @property
    def first_process(self) -> HandlerProcess:
        """The process that imported the app from the disk. The others import from its snapshot."""
        return self._processes[0]

    async def load(self) -> LoadedApp:
        """Import the app from the disk. Raises ConfigError."""
        process, app = await self._load_process(self.environment, None)
        self._processes.append(process)
        if app.code.framework_version != __version__:  # The two would not agree on their messages.
            installed = app.code.framework_version
            raise ConfigError(
                [f"the worker runs Fleet Coordinator {__version__}, but {installed} is installed; restart it"]
            )
        root = self.environment.release_root
        if root and not Path(app.code.main).is_relative_to(root):
            raise ConfigError(
                [f"the app was imported from {app.code.main}, and not from the release; rename its module"]
            )
        self.code = app.code
        return app

    async def start(self, processes_by_pool: Mapping[str, int]) -> None:
        """Start all processes that these pools need, and run their startup hooks. Raises ConfigError."""
        sizes = group_sizes(processes_by_pool)
        if SHARED in sizes:
            sizes[SHARED] = self._shared_count
        first_group, *other_groups = [group for group, size in sizes.items() for _ in range(size)]
        starts = [asyncio.create_task(self._start_in(first_group, self.first_process))]
        starts += [asyncio.create_task(self._add_to(group)) for group in other_groups]
        try:
            await asyncio.gather(*starts)
        finally:
            for start in starts:
                start.cancel()
            await asyncio.gather(*starts, return_exceptions=True)

    def take_groups(self) -> dict[str, list[HandlerProcess]]:
        """Return the started processes by group name. The caller becomes responsible for stopping them."""
        self._processes = []
        return self._groups

    async def _add_to(self, group: str) -> None:
        process, _app = await self._load_process(self.environment, self.code)
        self._processes.append(process)
        await self._start_in(group, process)

    async def _start_in(self, group: str, process: HandlerProcess) -> None:
        await process.start(loads_models=group != WEBHOOKS)
        self._groups.setdefault(group, []).append(process)
