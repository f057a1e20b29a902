"""Start our commands by forking a server that has already imported them, which saves a second or more each time.

The process has the command line, environment, directory and exit status that an exec would give it. Its parent is the
server. A command is executed as usual where a fork cannot imitate that: on other systems than Linux, with a
`sitecustomize.py`, and with a changed variable that the interpreter or a library reads when it is loaded.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coordinator.local.daemons import Daemon, Process, program
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT

_COMMON = ("pydantic.plugin._loader", "uvloop")
MODULES = {
    "clusterctl": (
        *_COMMON,
        "coordinator.cli.main",
        "coordinator.cli.nodes",
        "coordinator.client.client",
        "coordinator.fleet.tasks.client",
        "coordinator.common.console.session",
    ),
    "coordinator": (*_COMMON, "coordinator.server.main", "coordinator.server.daemon"),
    "worker-agent": (
        *_COMMON,
        "worker_agent.main",
        "worker_agent.daemon.agent",
        "worker_agent.tasks.owner_parts",
        "worker_agent.tasks.executor.executor",
        "worker_agent.tasks.gateway.ports",
    ),
}
"""What each command's server imports."""
HASH_SEEDS = 2
"""Forks share their server's hash seed. Replicas must not, or a dependence on the order of a set would go unnoticed."""
READ_AT_LOAD = ("PYTHON", "LD_", "GRPC_", "LANG", "LC_", "TZ", "MALLOC_", "PROTOCOL_BUFFERS_")

_INITIAL_ENVIRONMENT = dict(os.environ)


class _Server:
    def __init__(self, modules: Sequence[str]) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "tests.support.fork_server", *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**_INITIAL_ENVIRONMENT, "PYTHONPATH": str(ROOT)},
            process_group=0,  # After Ctrl-C, the fixtures still need it to wait for their daemons.
        )
        self.is_usable: bool = self._receive()
        atexit.register(self._process.communicate)

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "the fork server has exited; see its standard error"
        return json.loads(line)

    def ask(self, **request: object) -> Any:
        assert self._process.stdin is not None
        with self._lock:
            # A timeout or Ctrl-C between a request and its answer would give every later request the wrong one.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGALRM, signal.SIGINT))
            try:
                self._process.stdin.write(json.dumps(request).encode() + b"\n")
                self._process.stdin.flush()
                return self._receive()
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)


_servers: dict[tuple[str, int], _Server] = {}
_servers_lock = threading.Lock()


class _Fork:
    """A child of a server, with the methods of `subprocess.Popen`. It stays a zombie until it is polled."""

    def __init__(self, server: _Server, **request: object) -> None:
        self._server, self._lock = server, threading.Lock()
        self.pid: int = server.ask(**request)
        self.returncode: int | Any = None

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                self.returncode = self._server.ask(poll=self.pid)
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        started_s = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - started_s > timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(0.01)
        return status

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def _read_at_load(environment: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value for name, value in environment.items() if name.startswith(READ_AT_LOAD) and name != "PYTHONPATH"
    }


def _server_for(script: str, environment: Mapping[str, str], number: int = 0) -> _Server | None:
    """Return a server that can fork the script, or None if it must be executed."""
    if (
        sys.platform != "linux"
        or (name := Path(script).name) not in MODULES
        or _read_at_load(environment) != _read_at_load(_INITIAL_ENVIRONMENT)
        or any(Path(each, "sitecustomize.py").exists() for each in environment.get("PYTHONPATH", "").split(os.pathsep))
    ):
        return None
    with _servers_lock:
        if (key := (name, number % HASH_SEEDS)) not in _servers:
            _servers[key] = _Server(MODULES[name])
    return _servers[key] if _servers[key].is_usable else None


class ForkedDaemon(Daemon):
    """A daemon that does not spend time on its imports."""

    def _spawn(self) -> Process:
        command = self.command
        if (server := _server_for(command[0], os.environ, ord(self.id[-1]))) is None:
            return super()._spawn()
        return _Fork(
            server,
            command=command,
            environment=dict(os.environ),
            directory=os.getcwd(),
            streams=[os.devnull, str(self.log), str(self.log)],
            has_own_session=self.has_own_session,
        )


def run_clusterctl(
    *arguments: str | Path,
    typed: str = "",
    directory: Path = Path(),
    variables: Mapping[str, str] | None = None,
    merges_output: bool = False,
    timeout_s: float = WAIT_S,
) -> subprocess.CompletedProcess[str]:
    """Run `clusterctl` in its own process, with `typed` as its input, and capture its output. Raises TimeoutExpired.

    With `merges_output`, `stdout` has both streams in the order of a terminal.
    """
    command, environment = [str(program("clusterctl")), *map(str, arguments)], {**os.environ, **(variables or {})}
    if (server := _server_for(command[0], environment)) is None:
        return subprocess.run(
            command,
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if merges_output else subprocess.PIPE,
            text=True,
            cwd=directory,
            env=environment,
            timeout=timeout_s,
        )
    with tempfile.TemporaryDirectory() as scratch:
        given, output, errors = (Path(scratch, name) for name in ("stdin", "stdout", "stderr"))
        given.write_text(typed)
        errors.touch()
        process = _Fork(
            server,
            command=command,
            environment=environment,
            directory=str(directory.absolute()),
            streams=[str(given), str(output), str(output if merges_output else errors)],
            has_own_session=False,
        )
        try:
            return subprocess.CompletedProcess(command, process.wait(timeout_s), output.read_text(), errors.read_text())
        finally:
            process.kill()
            process.wait()
