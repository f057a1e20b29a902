"""Run real proxies on the configuration that `clusterctl lb watch` maintains."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import IO

from coordinator.fleet.tasks.edge.model import Backend, Edge
from coordinator.fleet.tasks.edge.render import RENDERERS
from coordinator.fleet.tasks.edge.render.traefik import UPLOAD_OPTION
from coordinator.local.daemons import program
from coordinator.local.local_cluster import wait_until
from coordinator.local.ports import free_ports
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import HAPROXY

TRAEFIK = CondaPackage("traefik", "3.7", "traefik")
RECENT_NGINX = CondaPackage("nginx", "1.30", "nginx", accepts_any_version=False)
"""Unlike Debian's, it has `keepalive_min_timeout`. conda-forge lacks the 1.28 of the Compose stack."""
RELOAD_SIGNALS = {"nginx": "HUP", "haproxy": "USR2"}
START_TIMEOUT_S = 120.0

NGINX_MAIN = """
daemon off;
user nobody nogroup;  # As in Debian. The default group of other builds may not exist.
pid pid;
error_log stderr;
events {{
    worker_connections {connections_max};
}}
http {{
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    {settings}
    include agents.conf;
}}
"""


def write_nginx_main(directory: Path, *, connections_max: int = 512, settings: str = "") -> None:
    """Write the nginx.conf that includes agents.conf. The default limit is nginx's own."""
    (directory / "nginx.conf").write_text(NGINX_MAIN.format(connections_max=connections_max, settings=settings))


class Proxy:
    """One proxy and its watcher."""

    def __init__(
        self,
        executable: Path,
        config_path: Path,
        *,
        address: str = "",
        log: IO[bytes] | None = None,
        nginx_settings: str = "",
        connections_max: int = 512,
    ) -> None:
        """Keep its files beside the cluster's configuration.

        By default, listen on a free port of loopback, and share this process's output.
        `nginx_settings` go into the http block of nginx.conf. `connections_max` does not apply to Traefik.
        """
        self.name = executable.name
        self.address = address or f"127.0.0.1:{free_ports(1)[0]}"
        self._executable = executable
        self._log = log
        self._nginx_settings = nginx_settings
        self._connections_max = connections_max
        self._config_path = config_path
        self._directory = config_path.parent / self.name
        self.file = self._directory / ("agents.yml" if self.name == "traefik" else "agents.conf")

    @contextmanager
    def running(self, *watch_options: str) -> Iterator[None]:
        """Start the watcher, then the proxy. Does not wait until it listens."""
        self._directory.mkdir()
        watch = ["lb", "watch", self.name, "--file", self.file.name, "--listen", self.address, *watch_options]
        if self.name in RELOAD_SIGNALS:
            watch += ["--reload", f"test ! -f pid || kill -{RELOAD_SIGNALS[self.name]} $(cat pid)"]
        with self._process(program("clusterctl"), "--config", self._config_path, *watch):
            wait_until(self.file.exists, START_TIMEOUT_S, f"{self.file} is written")
            with self._serving():
                yield

    @contextmanager
    def running_for(
        self, backends: Iterable[Backend], *, entrances: Iterable[Backend] = (), trusted_proxies: tuple[str, ...] = ()
    ) -> Iterator[None]:
        """Start the proxy for fixed gateways, without a watcher. Does not wait until it listens."""
        self._directory.mkdir()
        edge = Edge(tuple(backends), tuple(entrances), listen=self.address, trusted_proxies=trusted_proxies)
        self.file.write_text(RENDERERS[self.name](edge))
        with self._serving():
            yield

    def _serving(self) -> AbstractContextManager[None]:
        if self.name == "nginx":
            write_nginx_main(self._directory, connections_max=self._connections_max, settings=self._nginx_settings)
        arguments = {
            "nginx": "-e stderr -p . -c nginx.conf",
            "haproxy": f"-W -f agents.conf -p pid -n {self._connections_max}",
            "traefik": (
                f"--entrypoints.agents.address={self.address} --providers.file.filename={shlex.quote(str(self.file))} "
                f"{UPLOAD_OPTION} --global.checknewversion=false"
            ),
        }[self.name]
        return self._process(self._executable, *shlex.split(arguments))

    @contextmanager
    def _process(self, *command: str | Path) -> Iterator[None]:
        environment = {**os.environ, **HAPROXY.environment}
        with subprocess.Popen(
            command, cwd=self._directory, env=environment, stdout=self._log, stderr=self._log, process_group=0
        ) as process:
            try:
                yield
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
