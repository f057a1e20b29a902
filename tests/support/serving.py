"""Run `clusterctl serve` as one machine, on a loopback address of its own or in a network namespace."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import random
import signal
import socket
import ssl
import subprocess
from collections.abc import Sequence
from pathlib import Path

from coordinator.common.runtime.local_instances import stop_instances
from coordinator.local.daemons import program, running_with
from tests.support.waiting import WAIT_S, wait_until

APP = "worker_agent.examples.agent:app"


def loopback_hosts(count: int) -> list[str]:
    """Return addresses on which no other test uses the standard ports."""
    rng = random.SystemRandom()
    network = f"127.{rng.randint(1, 254)}.{rng.randint(1, 254)}"
    return [f"{network}.{number}" for number in range(1, count + 1)]


class Served:
    """One machine. `prefix` is the command that enters its namespace."""

    def __init__(self, directory: Path, host: str, prefix: Sequence[str] = (), *, workers: int = 1) -> None:
        self.workers = workers
        """For the first start, so that no test depends on the cores of its machine; 0 omits the option."""
        self.directory, self.host, self._prefix = directory, host, prefix
        self.config = directory / "cluster.toml"
        self.log = directory.with_name(f"{directory.name}.log")
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *arguments: str, cwd: Path | None = None) -> None:
        """Start the command without waiting, by default beside its directory."""
        if self.workers and not self.config.exists():
            arguments = ("--workers", str(self.workers), *arguments)
        command = [*self._prefix, str(program("clusterctl")), "serve", "--dir", str(self.directory), *arguments]
        with open(self.log, "ab") as log:
            self._offset = log.tell()
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=cwd or self.directory.parent)

    def wait_serving(self, timeout_s: float = WAIT_S) -> str:
        """Wait for the summary, and return the output of this start."""

        def said() -> str:
            text = self.log.read_bytes()[self._offset :].decode()
            assert self.process is not None
            assert self.process.poll() is None, text
            return text if "clusterctl status\n" in text else ""

        return wait_until(said, f"{self.host} serves", timeout_s)

    def skip_output(self) -> None:
        """Make `wait_serving` wait for the next summary."""
        self._offset = self.log.stat().st_size

    def wait_exit(self, status: int) -> str:
        """Wait until the command ends with this status, and return the output of this start."""
        assert self.process is not None
        self.process.wait(WAIT_S)
        text = self.log.read_bytes()[self._offset :].decode()
        assert self.process.returncode == status, text
        return text

    def daemons(self) -> dict[str, int]:
        """Return the process ids of the running daemons."""
        return {name: process_id for process_id, name in running_with(self.config)}

    def stop(self) -> int:
        """Stop it as a service manager does, and return its exit status."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(WAIT_S)

    def kill(self) -> None:
        """End all its processes at once."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        for process_id in self.daemons().values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process_id, signal.SIGKILL)
        wait_until(lambda: not self.daemons(), f"the daemons of {self.host} end")
        stop_instances(self.directory / "data", 0)

    def chat(self, user: str, message: str, token: str | None = None) -> tuple[int, str]:
        """Call the example agent. See `post`."""
        return self.post(f"/v1/tasks/chat?user={user}&wait_s=30", {"message": message}, token)

    def post(self, path: str, body: object, token: str | None = None) -> tuple[int, str]:
        """Send JSON over HTTPS, by default with the machine's token. Return the status and the response."""
        context = ssl.create_default_context(cafile=self.directory / "certificates" / "authority.crt")
        token = (self.directory / "token").read_text() if token is None else token
        with contextlib.closing(http.client.HTTPConnection(self.host)) as connection:
            plain = socket.create_connection((self.host, 7501), WAIT_S)
            connection.sock = context.wrap_socket(plain, server_hostname="localhost")
            connection.request("POST", path, json.dumps(body), {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            return response.status, response.read().decode()
