"""A single-server Consul cluster on the loopback address, for `clusterctl dev --consul` and the tests.

Unlike `consul agent -dev` it stores its data on disk, so it survives a restart as a production server does.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from coordinator.common.config.addresses import split_address
from coordinator.common.discovery.consul_access import ConsulAccess
from coordinator.local.daemons import Daemon
from coordinator.local.errors import LocalError
from coordinator.local.ports import free_ports

DEFAULT_PORTS = (8500, 8300, 8301)
"""Consul's standard HTTP, server and gossip ports, where its own tools look for it."""
START_TIMEOUT_S = 30.0
REQUEST_TIMEOUT_S = 5.0
GRPC_TLS_SINCE = (1, 14)
"""From this version, a server also binds port 8503. Earlier versions reject the key that turns it off."""


def consul_get(access: ConsulAccess, path: str) -> object:
    """Fetch JSON from Consul's HTTP API. Raises LocalError."""
    return _request(access, "GET", path)


def consul_put(access: ConsulAccess, path: str) -> None:
    """Send a command without a body to Consul's HTTP API. Raises LocalError."""
    _request(access, "PUT", path)


def _request(access: ConsulAccess, method: str, path: str) -> object:
    """Send a request, bypassing any proxy. Return the JSON of the response, or None if it is empty."""
    host, port = split_address(access.address)
    try:
        with contextlib.closing(http.client.HTTPConnection(host, port, REQUEST_TIMEOUT_S)) as connection:
            if sys.platform != "win32" and access.socket_path:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(REQUEST_TIMEOUT_S)
                connection.sock.connect(access.socket_path)
            elif access.tls:
                connection.connect()
                connection.sock = access.tls.wrap_socket(connection.sock, server_hostname=access.server_name or host)
            connection.request(method, path, headers={**access.headers, "X-Consul-Token": access.token})
            with connection.getresponse() as response:
                if response.status != http.client.OK:
                    raise LocalError(f"Consul at {access} answered HTTP {response.status}; check the token and its log")
                body = response.read()
                return json.loads(body) if body else None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise LocalError(f"cannot reach Consul at {access} ({error}); start it, or correct its address") from None


def unused_ports(version_output: str) -> list[str]:
    """Return the names of the ports to turn off, given the output of `consul version`."""
    names = ["serf_wan", "dns", "grpc"]
    version = re.search(r"Consul v?(\d+)\.(\d+)", version_output)
    if version and (int(version[1]), int(version[2])) >= GRPC_TLS_SINCE:
        names.append("grpc_tls")
    return names


class ConsulAgent(Daemon):
    """A Consul server. Use it as a context manager to start and stop it.

    Args:
        directory: Holds the configuration, data and log.
        ports: The HTTP, server and gossip ports; free ones by default. They stay the same across restarts.
        binary: The `consul` executable; found on PATH by default.
    """

    def __init__(self, directory: Path, *, ports: Sequence[int] = (), binary: Path | None = None) -> None:
        super().__init__("consul", "consul", directory / "consul.json", directory / "consul.log")
        self._binary = binary or shutil.which("consul")
        if self._binary is None:
            raise LocalError("command consul not found; install Consul and add it to PATH")
        self.directory = directory
        self._ports = dict(zip(("http", "server", "serf_lan"), ports or free_ports(3), strict=True))
        self.address = f"127.0.0.1:{self._ports['http']}"
        self.ui_url = f"http://{self.address}/ui/"

    def __enter__(self) -> ConsulAgent:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    @property
    def command(self) -> list[str]:
        return [str(self._binary), "agent", "-server", "-bootstrap-expect=1", "-ui", f"-config-file={self.config}"]

    def start(self) -> None:
        """Start Consul unless it is running, and wait until it accepts registrations. Raises LocalError."""
        data = self.directory / "data"
        settings = {
            "node_name": self.id,
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "data_dir": str(data),
            "ports": self._ports | dict.fromkeys(unused_ports(self._version_output()), -1),  # -1 disables a port.
            "performance": {"raft_multiplier": 1},  # The timing of `-dev`: there is no network latency.
            "leave_on_terminate": False,
            "skip_leave_on_interrupt": True,
            "disable_update_check": True,
        }
        self.directory.mkdir(parents=True, exist_ok=True)
        self.config.write_text(json.dumps(settings, indent=2))
        # Consul refuses to start if this file is a week old, to protect its peers from stale data. It has no peers.
        (data / "server_metadata.json").unlink(missing_ok=True)
        try:
            super().start()
            self._wait_ready()
        except BaseException:
            self.kill()
            raise

    def get(self, path: str) -> object:
        """Fetch JSON from an API path such as `/v1/agent/self`."""
        return consul_get(ConsulAccess(self.address), path)

    def _version_output(self) -> str:
        command = [str(self._binary), "version"]
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=START_TIMEOUT_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise LocalError(f"cannot run {self._binary} ({error}); install Consul again") from None
        return done.stdout.decode(errors="replace")

    def _wait_ready(self) -> None:
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while self.process_id is not None:
            with contextlib.suppress(LocalError):
                # Registrations appear in the catalog only after the leader has registered its own node.
                if self.get("/v1/status/leader") and self.get(f"/v1/health/node/{self.id}"):
                    return
            if time.monotonic() > deadline_s:
                raise LocalError(f"Consul has no leader after {START_TIMEOUT_S:.0f} s; see {self.log}")
            time.sleep(0.05)
        errors = [line for line in self.log.read_text(errors="replace").splitlines() if "error" in line.lower()]
        reason = errors[-1].strip() if errors else self.last_log_line()
        raise LocalError(f"Consul exited during startup: {reason}; see {self.log}")
