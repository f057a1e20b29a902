"""Reload the app whenever `clusterctl dev` asks.

Invariant: the latest request is always answered, with the new version or with an error. It abandons a reload that is
in progress, because that one has older files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from coordinator.common.model.errors import CoordinatorError
from worker_agent.tasks.executor.process import LoadedApp
from worker_agent.tasks.executor.supervisor import Supervisor
from worker_agent.tasks.executor.terminal import Terminal

WARM_UP_DELAY_S = 1.0
"""Keeps the next spare process from competing with the first call after a reload."""


class DevReloader:
    """Run `listen` and `serve` side by side. `reload` switches to the code on the disk, or raises CoordinatorError."""

    def __init__(self, terminal: Terminal, supervisor: Supervisor, reload: Callable[[], Awaitable[LoadedApp]]) -> None:
        self._terminal = terminal
        self._supervisor = supervisor
        self._reload = reload
        self._is_wanted = asyncio.Event()

    def report(self, app: LoadedApp, request: int = 0) -> None:
        """Tell the terminal which code runs. Request 0 is the first load."""
        names = [each.name for each in app.definitions.tasks] + [each.name for each in app.definitions.pipelines]
        code = app.code
        self._terminal.send(request=request, version=code.version, roots=code.roots, main=code.main, names=names)

    async def listen(self) -> None:
        """Receive requests until the terminal has gone."""
        await self._terminal.listen(self._on_request)

    async def serve(self, has_attached: asyncio.Event) -> None:
        """Answer the requests, once the instance has attached."""
        await has_attached.wait()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(WARM_UP_DELAY_S):
                    await self._is_wanted.wait()
            if not self._is_wanted.is_set():
                self._supervisor.warm_up()
            await self._is_wanted.wait()
            self._is_wanted.clear()
            request = self._terminal.request
            try:
                self.report(await self._reload(), request)
            except CoordinatorError as error:
                self._terminal.send(request=request, error=str(error))

    def _on_request(self) -> None:
        self._is_wanted.set()
        self._supervisor.abandon()
