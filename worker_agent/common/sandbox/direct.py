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

import psutil

from worker_agent.base.process import tree
from worker_agent.base.process.watchdog_main import RUN_ID_VARIABLE
from worker_agent.common.sandbox.client import Child
from worker_agent.common.sandbox.output import LINE_BYTES_MAX

_INHERITED = (
    "PATH",
    "LANG",
    "TZ",
    "TMPDIR",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SYSTEMROOT",
    "COMSPEC",
    "PATHEXT",
    "TEMP",
    "TMP",
    RUN_ID_VARIABLE,
)
"""The environment variables that programs inherit. The rest is withheld, so `env` cannot show a model an API key."""


class DirectClient:
    """A substitute for `SandboxClient` that runs programs as ordinary subprocesses, without isolation or limits."""

    def __init__(self, workspace: str) -> None:
        self._workspace = workspace
        self._running: list[tuple[asyncio.SubprocessTransport, _Protocol]] = []

    async def listen(self, port: int) -> socket.socket:
        """Return a socket on a free loopback port, because all workspaces share the machine's ports."""
        return socket.create_server(("127.0.0.1", 0))

    async def start(self, command: Sequence[str], environment: Mapping[str, str], directory: str) -> Child:
        """Start a program. Raises OSError."""
        inherited = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
        inherited["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.subprocess_exec(
            partial(_Protocol, loop),
            *command,
            cwd=os.path.join(self._workspace, directory),
            env={**inherited, "HOME": self._workspace, "USERPROFILE": self._workspace, **environment},
            start_new_session=sys.platform != "win32",
        )
        self._running.append((transport, protocol))
        tree.add(transport.get_pid(), may_have_children=True)
        assert protocol.stdin
        assert protocol.stdout
        assert protocol.stderr

        async def wait() -> int:
            await protocol.has_exited.wait()
            return transport.get_returncode() or 0

        return Child(protocol.stdin, protocol.stdout, protocol.stderr, wait=wait, kill=partial(_kill, transport))

    def kill(self) -> None:
        """Kill the programs, but not what has left their process groups."""
        for transport, _ in self._running:
            _kill(transport)

    async def close(self) -> None:
        """Kill the programs, and wait for them."""
        self.kill()
        for transport, protocol in self._running:
            await protocol.has_exited.wait()
            transport.close()


class _Protocol(asyncio.subprocess.SubprocessStreamProtocol):
    """A subprocess protocol that sets `has_exited` as soon as the process exits.

    `asyncio.subprocess.Process.wait` would also wait for every process that has inherited the pipes.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(LINE_BYTES_MAX, loop)
        self.has_exited = asyncio.Event()

    def process_exited(self) -> None:
        super().process_exited()
        self.has_exited.set()


def _kill(transport: asyncio.SubprocessTransport) -> None:
    with suppress(OSError, psutil.Error):
        if sys.platform != "win32":
            os.killpg(transport.get_pid(), signal.SIGKILL)
        elif transport.get_returncode() is None:
            process = psutil.Process(transport.get_pid())
            for each in [*process.children(recursive=True), process]:
                each.kill()
