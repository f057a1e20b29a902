"""Start programs as children of the handler process, when the operator has turned the sandbox off."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from subprocess import PIPE

import psutil

from worker_agent.process.watchdog_main import RUN_ID_VARIABLE
from worker_agent.sandbox.client import LINE_BYTES_MAX, Child

_INHERITED = (
    *("PATH", "LANG", "TZ", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
    *("SYSTEMROOT", "COMSPEC", "PATHEXT", "TEMP", "TMP", RUN_ID_VARIABLE),
)
"""Not the rest, so that `env` does not show a model the provider's key."""


class DirectClient:
    """Has the methods of `SandboxClient`, and protects nothing."""

    def __init__(self, workspace: str) -> None:
        self._workspace = workspace
        self._processes: list[asyncio.subprocess.Process] = []

    async def listen(self, port: int) -> socket.socket:
        """Return a socket on a free loopback port, because all workspaces share the machine's ports."""
        return socket.create_server(("127.0.0.1", 0))

    async def start(self, command: Sequence[str], environment: Mapping[str, str], directory: str) -> Child:
        """Start a program. Raises OSError."""
        inherited = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
        inherited["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            cwd=os.path.join(self._workspace, directory),
            env={**inherited, "HOME": self._workspace, "USERPROFILE": self._workspace, **environment},
            limit=LINE_BYTES_MAX,
            start_new_session=sys.platform != "win32",
        )
        self._processes.append(process)
        assert process.stdin
        assert process.stdout
        assert process.stderr
        return Child(process.stdin, process.stdout, process.stderr, process.wait, partial(_kill, process))

    def kill(self) -> None:
        """Kill the programs, but not what has left their process groups."""
        for process in self._processes:
            _kill(process)

    async def close(self) -> None:
        """Kill the programs, and wait for them."""
        self.kill()
        for process in self._processes:
            with suppress(RuntimeError):  # Someone else is reading its output.
                await process.communicate()
            await process.wait()


def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(OSError, psutil.Error):
        if sys.platform != "win32":
            os.killpg(process.pid, signal.SIGKILL)
        elif process.returncode is None:
            for each in [*psutil.Process(process.pid).children(recursive=True), process]:
                each.kill()
