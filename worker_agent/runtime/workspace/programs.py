"""The sandbox of one `ctx.workspace()` block. It starts with the first program, so a block without any needs none."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, Overloaded
from coordinator.common.model.hosts import HostRule
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.shielding import shield
from worker_agent.common.protocol.requests import FreezeSandbox, Runtime, StartSandbox, StopSandbox, UseNetwork
from worker_agent.common.sandbox.client import Child, SandboxClient
from worker_agent.common.sandbox.direct import DirectClient
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.policy import EgressPolicy
from worker_agent.common.sandbox.proxy import Gate
from worker_agent.errors import Outage, WorkspaceTooLarge
from worker_agent.runtime.replay.entries.file_writers import Writers
from worker_agent.runtime.workspace.inventory import Limits

DISK_FACTOR = 2
"""While they run, programs may fill the workspace to this many times its limits."""
LOGGED_BYTES_MAX = 64 << 10
"""The maximum amount of one program's standard error that is copied to the task's log."""

_log = logging.getLogger("task")


class Programs:
    """Starts and stops the programs of one `ctx.workspace()` block, and their sandbox."""

    def __init__(
        self, runtime: Runtime, settings: SandboxSettings, path: str, limits: Limits, hosts: list[HostRule] | None
    ) -> None:
        self.path = path
        self.hosts = hosts
        self.writers = Writers(is_opaque=False)
        """Is told of each change to the files, and of each program."""
        self.gate: Gate | None = None
        """A callback that the sandbox's network proxies await before they forward anything.

        Set it before the first program starts.
        """
        self._runtime = runtime
        self._settings = settings
        self._limits = limits
        self._client: SandboxClient | DirectClient | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._has_started = False
        self._tasks = BackgroundTasks()
        self._is_closed = False

    def check_open(self) -> None:
        """Raise InvalidRequest if the block has ended."""
        if self._is_closed:
            raise InvalidRequest("the workspace's block has ended; use it only inside `ctx.workspace()`")

    async def client(self) -> SandboxClient | DirectClient:
        """Return the client that runs programs, and start the sandbox on first use if sandboxing is enabled.

        Raises ConfigError if this machine cannot run a sandbox.
        """
        self.check_open()
        if self._client is None and self._settings.enabled:
            policy = EgressPolicy(self._settings.allowed_hosts, only=self.hosts)
            self._client = client = SandboxClient(Network("sandbox", policy))
            client.proxy.gate = self.gate
            client.proxy.charges.append(partial(charge_network, self._runtime))
            self._connecting = asyncio.create_task(client.connect(self.path, self._start_sandbox))
        self._client = self._client or DirectClient(self.path)
        if self._connecting:
            await shield(self._connecting)
        self.check_open()
        return self._client

    async def start(self, command: Sequence[str], environment: Mapping[str, str], directory: str) -> Child:
        """Start a program."""
        if isinstance(command, str):
            raise InvalidRequest(f'the command is the string {command!r:.100}; pass a list, such as ["sh", "-c", ...]')
        texts = [*command, *environment, *environment.values(), directory]
        if not command or not all(isinstance(each, str) and "\0" not in each for each in texts):
            raise InvalidRequest(f"cannot run {command!r:.200}; the command, env and cwd must be strings without NUL")
        # A subclass, such as an enum, could not be sent.
        plain = {str.__str__(name): str.__str__(value) for name, value in environment.items()}
        return await (await self.client()).start(list(map(str.__str__, command)), plain, directory)

    def log_errors(self, child: Child, name: str) -> None:
        """Copy the beginning of a program's standard error to the task's log, in whole lines."""

        def log(lines: bytes) -> None:
            text = lines.decode(errors="replace").rstrip()
            if text:
                _log.info("%s: %s", name, text)

        async def copy() -> None:
            left_bytes = LOGGED_BYTES_MAX
            rest = b""
            try:
                while data := await child.stderr.read(LOGGED_BYTES_MAX):
                    if left_bytes > 0:
                        lines, _, rest = (rest + data[:left_bytes]).rpartition(b"\n")
                        log(lines)
                    left_bytes -= len(data)
            finally:
                log(rest)

        self._tasks.spawn(copy())

    @asynccontextmanager
    async def frozen(self) -> AsyncIterator[None]:
        """Keep the programs from changing files during the block."""
        if not self._has_started:
            yield
            return
        try:
            await self._runtime.call(FreezeSandbox(True))
            yield
        finally:
            with suppress(CoordinatorError):  # The attempt has ended.
                await self._runtime.call(FreezeSandbox(False))

    def abort(self) -> None:
        """Kill the programs of a cancelled attempt. The worker does that itself for a sandbox."""
        self._is_closed = True
        if isinstance(self._client, DirectClient):
            self._client.kill()

    async def close(self) -> None:
        """Kill the programs and wait until they are gone.

        Raises:
            WorkspaceTooLarge: They were killed earlier, for exceeding the workspace's limits.
            Outage: They were killed earlier, because the disk is short of space.
        """
        self._is_closed = True
        problem = ""
        try:
            if self._connecting:
                await asyncio.gather(self._connecting, return_exceptions=True)
            if self._has_started:
                self._has_started = False
                try:
                    problem = await self._runtime.call(StopSandbox())
                except Overloaded as error:
                    raise Outage(str(error)) from None
                except CoordinatorError:  # The worker stops it when the attempt ends.
                    pass
        finally:
            if self._client:
                await self._client.close()
            await self._tasks.close()
        if problem:
            raise WorkspaceTooLarge(
                f"the workspace's programs were killed, because {problem}; its last version is kept; "
                "write less, or raise workspace.bytes_max or workspace.files_max"
            )

    async def _start_sandbox(self) -> dict[str, str]:
        bytes_max = DISK_FACTOR * self._limits.bytes_max
        files_max = DISK_FACTOR * self._limits.files_max
        environment = await self._runtime.call(StartSandbox(self.path, bytes_max, files_max))
        self._has_started = True
        return environment


async def charge_network(runtime: Runtime, size_bytes: int) -> None:
    """Report a sandbox's network traffic to the worker as the attempt's usage. This implements the proxy's `Charge`."""
    await runtime.call(UseNetwork(size_bytes))
