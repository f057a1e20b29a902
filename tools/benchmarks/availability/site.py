"""The cluster, its Consul and its proxies. This runs among the hosts of `with_hosts`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from coordinator.common.config.settings import (
    ClusterConfig,
    ConsulSettings,
    DiscoverySettings,
    MasterSettings,
    WorkerSettings,
)
from coordinator.local.consul_agent import DEFAULT_PORTS, ConsulAgent
from coordinator.local.daemons import Daemon, program
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.availability import app
from tools.benchmarks.availability.load import Caller
from tools.dev import conda_package, debian_package
from tools.dev.hosts import OPERATOR, address_of, on_host
from tools.dev.proxies import TRAEFIK, Proxy

HOSTS = {"m1": 1, "m2": 2, "m3": 3, "w1": 4, "w2": 5, "w3": 6, "w4": 7}
"""Each daemon has a host of its own, so that it can lose power alone."""
MASTERS = ("m1", "m2", "m3")
WORKERS = ("w1", "w2", "w3")
GUEST = "w4"
"""The worker that joins and leaves."""
MODULE = "availability_app"


@dataclass(frozen=True, slots=True)
class Programs:
    """The third-party executables."""

    consul: Path
    proxies: tuple[Path, ...]


def install_programs(callers: Sequence[Caller]) -> Programs:
    """Download what these callers need, unless it is in the cache. The hosts cannot do that. Raises PackageError."""
    installers = {
        "haproxy": partial(debian_package.install, debian_package.HAPROXY),
        "nginx": partial(debian_package.install, debian_package.NGINX),
        "traefik": partial(conda_package.install, TRAEFIK),
    }
    needed = {each.proxy for each in callers}
    proxies = tuple(install() for name, install in installers.items() if name in needed)
    return Programs(consul=debian_package.install(debian_package.CONSUL), proxies=proxies)


class HostedDaemon(Daemon):
    """A daemon on its own host."""

    def __init__(self, program_name: str, daemon_id: str, config: Path, log: Path) -> None:
        super().__init__(program_name, daemon_id, config, log)
        self.has_own_session = True  # As a service has. Linux then gives it a fair share of the CPU.

    @property
    def command(self) -> list[str]:
        return on_host(HOSTS[self.id], *super().command)


class HostedCluster(LocalCluster):
    """A cluster whose daemons are on their own hosts."""

    daemon_class = HostedDaemon


class SharedConsul(ConsulAgent):
    """One Consul for all hosts, as in the Compose stack."""

    @property
    def command(self) -> list[str]:
        return [*super().command, "-client=0.0.0.0"]


class Site:
    """Everything that serves the requests. All logs are in `directory/logs`."""

    def __init__(self, directory: Path, programs: Programs) -> None:
        self._logs = directory / "logs"
        self._module = directory / "app" / f"{MODULE}.py"
        self._version = 0
        self._programs = programs
        self.proxy_addresses: dict[str, str] = {}
        self.cluster = HostedCluster(directory / "cluster", change=_configure)
        self.consul = SharedConsul(directory / "consul", ports=DEFAULT_PORTS, binary=programs.consul)
        self.consul.log = self._logs / "consul.log"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start everything, and wait for the cluster. Does not wait until the proxies listen."""
        self._module.parent.mkdir()
        self.edit_app()
        os.chdir(self._module.parent)  # The workers and `clusterctl deploy` look for the app here.
        (self.cluster.directory / "logs").symlink_to(self._logs)
        with ExitStack() as stack:
            stack.enter_context(self.consul)
            stack.enter_context(self.cluster)
            self.cluster.start()
            self.clusterctl("wait")
            self.clusterctl("rebalance", "wait")
            for executable in self._programs.proxies:
                log = stack.enter_context((self._logs / f"{executable.name}.log").open("ab"))
                proxy = Proxy(executable, self.cluster.config_path, log=log)
                stack.enter_context(proxy.running())
                self.proxy_addresses[proxy.name] = proxy.address
            yield

    def edit_app(self) -> None:
        """Write the app's next version."""
        self._version += 1
        source = Path(app.__file__).read_text()
        self._module.write_text(source.replace("VERSION = 0", f"VERSION = {self._version}"))

    def clusterctl(self, *arguments: str) -> None:
        """Run an operator's command. Raises CalledProcessError."""
        command = [str(program("clusterctl")), "--config", str(self.cluster.config_path), *arguments]
        with (self._logs / "clusterctl.log").open("ab") as log:
            subprocess.run(command, stdout=log, stderr=log, check=True)


def _configure(config: ClusterConfig) -> ClusterConfig:
    """Keep three copies, of which two must have a write, as the guides do. All timeouts have their defaults."""
    consul = ConsulSettings(address=f"{address_of(OPERATOR)}:{DEFAULT_PORTS[0]}")
    worker = WorkerSettings(
        app=f"{MODULE}:app",
        grpc_address="0.0.0.0:7301",
        http_address="0.0.0.0:7401",
        gateway_address="0.0.0.0:7501",
        gateway_tls=False,
    )
    return replace(
        config,
        discovery=DiscoverySettings("consul", consul),
        placement=replace(config.placement, replicas=3),
        state=replace(config.state, min_in_sync=2),
        masters=tuple(map(_configure_master, MASTERS)),
        worker=worker,
        workers=tuple(replace(worker, id=worker_id) for worker_id in WORKERS),
    )


def _configure_master(master_id: str) -> MasterSettings:
    host = address_of(HOSTS[master_id])
    return MasterSettings(
        id=master_id, grpc_address=f"{host}:7101", peer_address=f"{host}:7151", http_address=f"{host}:7201"
    )
