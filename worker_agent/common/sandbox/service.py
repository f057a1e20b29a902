"""Decide whether this machine can run sandboxes, by trying one, and create them."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.threads import in_thread
from worker_agent.common.sandbox.bubblewrap import Bubblewrap
from worker_agent.common.sandbox.cgroups import AppGroup, Cgroups
from worker_agent.common.sandbox.host import Payer, Sandbox
from worker_agent.common.sandbox.probe import find_problem


class Unmetered:
    """A `Payer` that applies no rate limits and logs to stderr."""

    user = ""

    def throttle(self, amounts: dict[str, float], pause_s: float) -> bool:
        """Ignore the usage and return False, so that the programs never pause."""
        return False

    def log(self, text: str) -> None:
        """Write a line to stderr."""
        sys.stderr.write(f"{text}\n")


class Sandboxes:
    """Starts the sandboxes of one worker or `AppTester`."""

    def __init__(self, settings: SandboxSettings, hidden: Iterable[str] = (), *, temporary_root: str = "") -> None:
        """Store the settings.

        Args:
            hidden: The paths that sandboxed programs must not see.
            temporary_root: The directory beneath which the workspaces are; empty for the system's temporary one.
        """
        self._temporary_root = temporary_root
        self._settings = settings
        self._hidden = list(hidden)
        self._cgroups: Cgroups | None = None
        self._cgroup_problem = ""
        self._problem: str | None = None
        """Why no sandbox can run. None until the probe has ended."""
        self._probing = asyncio.Lock()

    def adopt_cgroup(self, worker: str, *, app_bytes_max: int) -> AppGroup | None:
        """Use the worker's cgroup if it is delegated, and return the group for its app. See `Cgroups`. Blocks."""
        if sys.platform == "linux":
            try:
                self._cgroups = Cgroups(worker, app_bytes_max=app_bytes_max)
            except OSError as error:
                self._cgroup_problem = error.strerror or str(error)
        return self._cgroups.app if self._cgroups else None

    @property
    def gaps(self) -> list[str]:
        """Warnings for operators: that sandboxes are disabled or cannot start, and that limits are approximate."""
        gaps = []
        if not self._settings.enabled:
            gaps.append("the programs of workspaces run without a sandbox, because sandbox.enabled is false")
        elif self._problem:
            gaps.append(f"workspaces cannot run programs, because {self._problem}")
        if self._cgroup_problem:
            gaps.append(
                "the limits of handlers and sandboxes are approximate, because no cgroup is delegated "
                f"({self._cgroup_problem}); for exact limits, run it as a service (`clusterctl serve install`) "
                "on a machine with cgroups v2"
            )
        return gaps

    async def probe(self) -> None:
        """Run a test program in a sandbox, and remember why it failed, if it did. Only the first call does so."""
        async with self._probing:
            if self._problem is None and self._settings.enabled:
                self._problem = await self._try() if sys.platform == "linux" else "the sandbox needs Linux"

    async def create(self, account: Payer, resident: str = "", memory_mb: int = 0) -> tuple[Sandbox, dict[str, str]]:
        """Return a sandbox to start, and its programs' environment. A resident has `memory_mb`. Raises ConfigError."""
        await self.probe()
        if self._problem:
            advice = "or set sandbox.enabled = false to run programs unprotected; see tools/docs/secure/trust.md"
            raise ConfigError([f"cannot run a program in the workspace, because {self._problem}; fix that, {advice}"])
        return self._create(account, resident, memory_mb)

    def _create(self, account: Payer, resident: str = "", memory_mb: int = 0) -> tuple[Sandbox, dict[str, str]]:
        memory_bytes = memory_mb << 20 if memory_mb else self._settings.memory_bytes_max
        sandbox = Sandbox(
            self._bubblewrap, self._cgroups, memory_bytes_max=memory_bytes, account=account, resident=resident
        )
        return sandbox, self._bubblewrap.environment()

    async def _try(self) -> str:
        self._bubblewrap = await in_thread(Bubblewrap, self._settings, self._hidden)
        sandbox, environment = self._create(Unmetered())
        return await find_problem(sandbox, environment, secrets=self._bubblewrap.secrets, root=self._temporary_root)
