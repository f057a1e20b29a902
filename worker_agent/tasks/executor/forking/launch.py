"""What a handler process is started with."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.child import RunProcess, Sink
from worker_agent.base.process.confinement.plan import Confinement
from worker_agent.common.protocol.settings import SdkSettings


def new_run_id() -> str:
    """Return an id for a handler process or a fork server. All are equally long, so one can overwrite another."""
    return f"handler-{secrets.token_hex(8)}"


class Run(Sink, Protocol):
    """The object that manages a child process and receives its output: a `HandlerProcess` or a `ForkServer`."""

    id: str


class Handler(Run, Protocol):
    """The part of `HandlerProcess` that starting it needs."""

    retired: asyncio.Event

    def retire(self, reason: str = "") -> None: ...


@dataclass(frozen=True)
class Launch:
    """The start parameters that a fork server shares with the processes that it forks.

    Two versions of an app can use the same server only if their parameters are equal.
    """

    app: str
    directory: str
    variables: dict[str, str] = field(repr=False)
    sdk: SdkSettings = field(repr=False)
    confinement: Confinement

    async def execute(
        self, module: str, run: Run, own_variables: Mapping[str, str], *, stdin: int = subprocess.DEVNULL
    ) -> RunProcess:
        """Run a module in a new, confined interpreter. Raises OSError."""
        environment = {
            **self.variables,
            **dict(self.confinement.variables),
            **own_variables,
            # A replay must iterate over a set in the same order.
            "PYTHONHASHSEED": str(self.sdk.hash_seed),
        }
        confinement = await in_thread(self.confinement.protecting_app, self.app, self.directory)
        command = confinement.wrap([sys.executable, "-P", "-u", "-m", module, self.app])
        return await RunProcess.start(command, environment, run.id, run, directory=self.directory, stdin=stdin)
