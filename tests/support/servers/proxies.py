"""Run real proxies on the configuration that `clusterctl lb watch` maintains."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coordinator.local.daemons import program
from coordinator.local.ports import free_ports
from tests.support.waiting import wait_until
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import Package

NGINX = Package("nginx", "nginx", "1.22.1", "bookworm", "nginx", "-v", program_directory="usr/sbin")
HAPROXY = Package(
    "HAProxy",
    "haproxy",
    "2.6.12",
    "bookworm",
    "haproxy",
    "-v",
    libraries=("liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1"),
    program_directory="usr/sbin",
)
TRAEFIK = CondaPackage("traefik", "3.7", "traefik")

NGINX_MAIN = """
daemon off;
pid pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    include agents.conf;
}
"""


class Proxy:
    """One proxy and its watcher. Their output goes to the test's."""

    def __init__(self, executable: Path, config_path: Path, *, address: str = "") -> None:
        """Keep its files beside the cluster's configuration. By default, listen on a free port of loopback."""
        self.name = executable.name
        self.address = address or f"127.0.0.1:{free_ports(1)[0]}"
        self._executable = executable
        self._config_path = config_path
        self._directory = config_path.parent / self.name
        self.file = self._directory / ("agents.yml" if self.name == "traefik" else "agents.conf")

    @contextmanager
    def running(self, *watch_options: str) -> Iterator[None]:
        """Start the watcher, then the proxy. Does not wait until it listens."""
        self._directory.mkdir()
        if self.name == "nginx":
            (self._directory / "nginx.conf").write_text(NGINX_MAIN)
        arguments, reload_signal = {
            "nginx": ("-e stderr -p . -c nginx.conf", "HUP"),
            "haproxy": ("-W -f agents.conf -p pid -n 500", "USR2"),
            "traefik": (
                f"--entrypoints.agents.address={self.address} --providers.file.filename={shlex.quote(str(self.file))} "
                "--global.checknewversion=false",
                "",
            ),
        }[self.name]
        watch = ["lb", "watch", self.name, "--file", self.file.name, "--listen", self.address, *watch_options]
        if reload_signal:
            watch += ["--reload", f"test ! -f pid || kill -{reload_signal} $(cat pid)"]
        with self._process(program("clusterctl"), "--config", self._config_path, *watch):
            wait_until(self.file.exists, f"{self.file} is written")
            with self._process(self._executable, *shlex.split(arguments)):
                yield

    @contextmanager
    def _process(self, *command: str | Path) -> Iterator[None]:
        environment = {**os.environ, **HAPROXY.environment}
        with subprocess.Popen(command, cwd=self._directory, env=environment, process_group=0) as process:
            try:
                yield
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
