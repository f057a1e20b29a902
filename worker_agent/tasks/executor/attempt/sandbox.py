"""Serve an attempt's sandbox requests. The executor and `AppTester` share this code."""

from __future__ import annotations

import asyncio
from typing import assert_never

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.model.errors import CoordinatorError, Overloaded, TaskCancelled
from worker_agent.common.protocol.requests import FreezeSandbox, Response, SandboxRequest, StartSandbox, StopSandbox
from worker_agent.common.sandbox.bubblewrap import StartError
from worker_agent.common.sandbox.disk import NO_SPACE_TEXT
from worker_agent.common.sandbox.host import Payer, Sandbox
from worker_agent.common.sandbox.service import Sandboxes


class AttemptSandbox:
    """Starts, freezes and stops an attempt's sandbox. There is one at a time, since workspace blocks never overlap."""

    def __init__(self, sandboxes: Sandboxes, account: Payer, parent: str, assignment: TaskAssignment) -> None:
        """`parent` is the directory that contains the handler's workspaces. `account` is charged for resource use."""
        self._memory_mb = assignment.resident_memory_mb
        self._resident = assignment.name if self._memory_mb else ""
        self._sandboxes = sandboxes
        self._account = account
        self._parent = parent
        self._sandbox: Sandbox | None = None
        self._has_ended = False

    @property
    def memory_bytes(self) -> int:
        """The memory that a resident's processes used at the last sample; 0 without a resident's sandbox."""
        return self._sandbox.memory_bytes if self._sandbox else 0

    @property
    def idle_s(self) -> float:
        """How long the sandbox's programs have used almost no CPU time; 0 without a sandbox."""
        return self._sandbox.idle_s if self._sandbox else 0

    async def serve(self, request: SandboxRequest) -> Response:
        """Serve a request to start, freeze, unfreeze or stop the sandbox."""
        match request:
            case StartSandbox():
                return request.respond(await self._start(request))
            case FreezeSandbox(is_frozen):
                if self._sandbox:
                    await self._sandbox.freeze(is_frozen)
                return request.respond(None)
            case StopSandbox():
                sandbox = self._sandbox
                problem = await sandbox.stop() if sandbox else ""
                if sandbox and sandbox.is_out_of_space:
                    raise Overloaded(NO_SPACE_TEXT)
                return request.respond(problem)
            case _:
                assert_never(request)

    def end(self) -> asyncio.Task[None] | None:
        """Kill the sandbox's programs, and refuse to start another sandbox.

        Return an asyncio task that ends when the programs are gone, or None if there was no sandbox.
        """
        self._has_ended = True
        return self._sandbox.begin_stop() if self._sandbox else None

    async def _start(self, request: StartSandbox) -> dict[str, str]:
        sandbox, environment = await self._sandboxes.create(self._account, self._resident, self._memory_mb)
        if self._has_ended:
            raise TaskCancelled("the attempt has ended")
        if self._sandbox:
            self._sandbox.begin_stop()
        self._sandbox = sandbox
        try:
            await sandbox.start(request.workspace, self._parent, request.bytes_max, request.files_max)
        except StartError as error:
            await sandbox.stop()
            raise CoordinatorError(f"cannot start a sandbox: {error}") from None
        return environment
