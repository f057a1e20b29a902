"""Run the checks of an instance's health that involve its handler processes.

Invariant: a process that one task has crashed does not fail a check, because the check is repeated in its replacement.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from coordinator.common.model.errors import CoordinatorError
from worker_agent.common.protocol.channel import ChannelClosed
from worker_agent.common.protocol.commands import CheckDependencies, Ping
from worker_agent.tasks.executor.processes.process import HandlerProcess
from worker_agent.tasks.executor.processes.supervisor import Supervisor

TRIES = 2
"""How many times the app's health checks are tried if their process crashes.

A second crash in a row is probably caused by the checks themselves.
"""
ANSWER_S_MAX = 10.0
"""How long a process may take to report that its checks have timed out."""


class AppChecks:
    """Pings handler processes and runs the app's health checks in them, and remembers whether those last passed."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._were_run = asyncio.Event()
        self._have_passed = False

    async def ping(self) -> None:
        """Make a round trip through each handler process. Raises CoordinatorError if they cannot start."""
        while True:
            with suppress(ChannelClosed):
                processes = await self._supervisor.serving()
                await asyncio.gather(*(process.call(Ping()) for process in processes))
                return
            await asyncio.sleep(0)  # Let the supervisor notice the exit.

    async def check_dependencies(self, timeout_s: float) -> dict[str, str]:
        """Run the app's health checks, and return each one's error or "". Raises CoordinatorError."""
        have_passed = False
        try:
            errors = await self._run_in_any_process(timeout_s)
            have_passed = not any(errors.values())
            return errors
        finally:
            self._have_passed = have_passed
            self._were_run.set()

    async def run_in(self, process: HandlerProcess, timeout_s: float) -> dict[str, str]:
        """Run the app's health checks in a given process, and return each one's error or "".

        Unlike `check_dependencies`, this does not affect `have_passed`. Raises CoordinatorError.
        """
        try:
            async with asyncio.timeout(timeout_s + ANSWER_S_MAX):
                return await process.request(CheckDependencies(timeout_s))
        except TimeoutError:
            raise CoordinatorError("the app's event loop is blocked; use a plain function for blocking code") from None
        except ChannelClosed:
            await asyncio.wait([process.ended])
            raise CoordinatorError(f"cannot run the health checks: {process.exit_reason}") from None

    async def have_passed(self) -> bool:
        """Return whether the app's checks passed last time. Wait for their first run, after the startup hooks."""
        await self._were_run.wait()
        return self._have_passed

    async def _run_in_any_process(self, timeout_s: float) -> dict[str, str]:
        for _ in range(TRIES):
            processes = await self._supervisor.serving()
            process = processes[0]
            try:
                return await process.request(CheckDependencies(timeout_s))
            except ChannelClosed:
                await asyncio.wait([process.ended])
        raise CoordinatorError(process.exit_reason)
