"""A cluster of real processes on this machine, used by `clusterctl dev`, the tests and the benchmarks.

    with LocalCluster(directory, masters=3, workers=3) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.kill("m1")
        cluster.client().status()

The directory holds `cluster.toml`, `certificates/`, `data/ID/` and `logs/ID.log`. Leaving the `with` block kills every
process that is still running.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Self

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.document import resolve_path
from coordinator.common.config.loader import render
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import (
    ClusterConfig,
    DiscoverySettings,
    MasterSettings,
    PlacementSettings,
    WorkerSettings,
)
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.files import write_durably
from coordinator.common.runtime.local_instances import stop_instances
from coordinator.common.runtime.stopping import announce_stop
from coordinator.common.tls.credentials import PLAINTEXT, Credentials, client_credentials
from coordinator.common.tls.provision import OPERATOR, ensure_cluster
from coordinator.local.daemons import STOP_TIMEOUT_S, Daemon
from coordinator.local.ports import free_ports

READY_TIMEOUT_S = 30.0
POLL_S = 0.05


class WaitTimeout(AssertionError):
    """A condition did not hold before its deadline."""


def wait_until[Found](probe: Callable[[], Found | None], timeout_s: float, what: str) -> Found:
    """Poll `probe` until it returns a true value, and return that value. A CoordinatorError is retried.

    Raises:
        WaitTimeout: After `timeout_s`. The message contains `what` and the error of the last attempt, if any.
    """
    deadline_s = time.monotonic() + timeout_s
    last: CoordinatorError | None = None
    while True:
        try:
            if found := probe():
                return found
            last = None
        except CoordinatorError as error:
            last = error
        if time.monotonic() >= deadline_s:
            raise WaitTimeout(f"timed out after {timeout_s:g} s: {what}{f' (last error: {last})' if last else ''}")
        time.sleep(POLL_S)


def make_config(masters: int, workers: int, discovery: DiscoverySettings | None = None) -> ClusterConfig:
    """Build a configuration on free loopback ports, with masters m1, m2, ... and workers w1, w2, ..."""
    addresses = (f"127.0.0.1:{port}" for port in free_ports(3 * masters))
    return ClusterConfig(
        name="local",
        backup=BackupSettings(warn_if_missing=False),
        placement=PlacementSettings(replicas=2),
        tasks=TaskSettings.of_new_cluster(),
        discovery=discovery or DiscoverySettings(),
        masters=tuple(
            MasterSettings(
                id=f"m{number + 1}",
                grpc_address=next(addresses),
                peer_address=next(addresses),
                http_address=next(addresses),
            )
            for number in range(masters)
        ),
        workers=tuple(WorkerSettings(id=f"w{number + 1}") for number in range(workers)),
    )


class LocalCluster:
    """The masters and workers that share one directory."""

    daemon_class = Daemon

    def __init__(
        self,
        directory: Path,
        *,
        masters: int = 3,
        workers: int = 3,
        discovery: DiscoverySettings | None = None,
        change: Callable[[ClusterConfig], ClusterConfig] | None = None,
        existing: ClusterConfig | None = None,
    ) -> None:
        """Write the configuration and issue certificates, without starting anything.

        Args:
            change: Adjusts the generated configuration before it is written.
            existing: The configuration already in `directory`, used instead of generating one.
        """
        self.directory = directory
        if existing is None:
            config = make_config(masters, workers, discovery)
            self.config = config if change is None else change(config)
            directory.mkdir(parents=True, exist_ok=True)
            write_durably(self.config_path, render(self.config).encode())
        else:
            self.config = existing
        self._issue_certificates()
        self._daemons = {master.id: self._daemon("coordinator", master.id) for master in self.config.masters}
        self._daemons |= {worker.id: self._daemon("worker-agent", worker.id) for worker in self.config.workers}
        self._clients: list[ClusterClient] = []

    @property
    def config_path(self) -> Path:
        """The cluster.toml that all daemons read."""
        return self.directory / "cluster.toml"

    @property
    def data_directory(self) -> Path:
        """The parent of the daemons' own directories."""
        return resolve_path(self.directory, self.config.data_directory)

    @property
    def master_ids(self) -> list[str]:
        """Ids of the masters."""
        return [master.id for master in self.config.masters]

    @property
    def worker_ids(self) -> list[str]:
        """Ids of the workers that were configured or added."""
        return [daemon_id for daemon_id in self._daemons if daemon_id not in self.master_ids]

    def process(self, daemon_id: str) -> Daemon:
        """Return a daemon's process."""
        return self._daemons[daemon_id]

    @property
    def certificates(self) -> Path:
        """The directory of the CA and all certificates."""
        return resolve_path(self.directory, self.config.security.directory)

    def credentials(self) -> Credentials | None:
        """Return the operator's credentials, or None for a plaintext cluster."""
        return client_credentials(self.config, OPERATOR, self.certificates)

    def _issue_certificates(self, *workers: str) -> None:
        if self.config.security.mode != PLAINTEXT:
            ensure_cluster(self.certificates, self.config, workers)

    def _daemon(self, program: str, daemon_id: str) -> Daemon:
        return self.daemon_class(program, daemon_id, self.config_path, self.directory / "logs" / f"{daemon_id}.log")

    # Processes

    def start(self, daemon_ids: Iterable[str] | None = None) -> None:
        """Start the given daemons (default: all) unless they are running. Does not wait."""
        for daemon_id in list(self._daemons) if daemon_ids is None else daemon_ids:
            self._daemons[daemon_id].start()

    def stop(self, daemon_ids: Iterable[str] | None = None) -> list[str]:
        """Stop the given daemons (default: all) gracefully, workers first. Return those that had to be killed."""
        if daemon_ids is None:
            return self._stop_everything(is_hurried=True)
        return self._stop_daemons(list(daemon_ids), is_hurried=False)

    def _stop_everything(self, *, is_hurried: bool) -> list[str]:
        data_directory = self.data_directory
        with announce_stop(data_directory):
            killed = self._stop_daemons(list(self._daemons), is_hurried=is_hurried, with_instances=True)
            stop_instances(data_directory, 0)  # A start may have been under way at the announcement.
        return killed

    def _stop_daemons(self, chosen: Sequence[str], *, is_hurried: bool, with_instances: bool = False) -> list[str]:
        masters = [self._daemons[daemon_id] for daemon_id in chosen if daemon_id in self.master_ids]
        workers = [self._daemons[daemon_id] for daemon_id in chosen if daemon_id not in self.master_ids]
        timeout_s = STOP_TIMEOUT_S if is_hurried else STOP_TIMEOUT_S + self.config.worker.step_grace_s
        for worker in workers:
            worker.request_stop(is_hurried=is_hurried)
        if with_instances:
            # Their steps end at the same time as the workers', because two grace periods in a row would outlast a
            # reboot. The workers keep their shards until the instances have ended.
            stop_instances(self.data_directory, timeout_s)
        killed = [worker.id for worker in workers if not worker.wait(timeout_s)]
        for master in masters:
            master.request_stop()
        return killed + [master.id for master in masters if not master.wait(timeout_s)]

    def _kill_instances(self) -> None:
        stop_instances(self.data_directory, 0)

    def kill(self, daemon_id: str) -> None:
        """Kill a daemon with SIGKILL."""
        self._daemons[daemon_id].kill()

    def restart(self, daemon_id: str) -> None:
        """Stop a daemon if it is running, then start it."""
        self.stop([daemon_id])
        self._daemons[daemon_id].start()

    def add_worker(self, worker_id: str) -> None:
        """Start an additional worker with the default worker settings."""
        self.prepare_worker(worker_id).start()

    def prepare_worker(self, worker_id: str) -> Daemon:
        """Issue a worker's certificate unless it has one, and return its daemon without starting it."""
        self._issue_certificates(worker_id)
        return self._daemons.setdefault(worker_id, self._daemon("worker-agent", worker_id))

    # Queries

    def client(self, master_ids: Sequence[str] | None = None, timeout_s: float = 10.0) -> ClusterClient:
        """Create a client for the given masters (default: all). It is closed with the cluster."""
        wanted = self.master_ids if master_ids is None else master_ids
        addresses = [master.grpc_address for master in self.config.masters if master.id in wanted]
        client = ClusterClient(addresses, timeout_s=timeout_s, credentials=self.credentials())
        self._clients.append(client)
        return client

    def wait_leader(self, timeout_s: float = READY_TIMEOUT_S, other_than: str = "") -> str:
        """Wait for a leader other than `other_than`, and return its id."""
        with self._short_client() as client:

            def leader() -> str:
                self.raise_if_dead()
                status = client.status()
                return status.leader_id if status.cluster_id and status.leader_id != other_than else ""

            return wait_until(leader, timeout_s, f"a master leads{f', other than {other_than}' if other_than else ''}")

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> records.GetStatusResponse:
        """Wait until there is a leader, every started worker is active, and all shards and jobs are assigned."""
        running = {worker_id for worker_id in self.worker_ids if self._daemons[worker_id].process_id is not None}
        with self._short_client() as client:

            def ready() -> records.GetStatusResponse | None:
                self.raise_if_dead()
                status = client.status()
                nodes = client.nodes.list().nodes
                active = {
                    view.node.id
                    for view in nodes
                    if view.node.state == "active" and not view.node.suspect_since_unix_ms
                }
                is_replicated = not status.shards_short_of_replicas and not status.shards_unavailable
                if not status.leader_id or not status.cluster_id or not running <= active:
                    return None
                is_assigned = is_replicated and not status.jobs_without_owner
                return status if is_assigned or not running else None

            return wait_until(ready, timeout_s, f"a leader, {len(running)} active workers, all shards replicated")

    def wait_rejoined(self, master_id: str, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until a restarted master leads or follows a leader."""
        with self._short_client() as client:

            def is_back() -> bool:
                self.raise_if_dead()
                return any(master.id == master_id and master.leader_id for master in client.status().masters)

            wait_until(is_back, timeout_s, f"{master_id} rejoins")

    def exited(self) -> list[str]:
        """Describe each daemon that was started and has exited, one line each."""
        lines = []
        for daemon in self._daemons.values():
            if daemon.exit_status == -9:  # It could log nothing about that, so its last line would mislead.
                lines.append(f"{daemon.id} was killed by signal 9 ({daemon.log})")
            elif daemon.exit_status is not None:
                last_line = daemon.last_log_line() or "no output"
                lines.append(f"{daemon.id} exited with status {daemon.exit_status}: {last_line} ({daemon.log})")
        return lines

    def raise_if_dead(self) -> None:
        """Raise AssertionError if a daemon has crashed, as opposed to being stopped or killed."""
        for daemon in self._daemons.values():
            if daemon.exit_status not in (None, 0, -9, -15):
                raise AssertionError(f"{daemon.id} exited with status {daemon.exit_status}: {daemon.last_log_line()}")

    def _short_client(self) -> ClusterClient:
        """Create a client for polling, with a short timeout."""
        addresses = [master.grpc_address for master in self.config.masters]
        return ClusterClient(addresses, timeout_s=5.0, credentials=self.credentials())

    def close(self) -> None:
        """Close the clients and kill all daemons and provisioned instances."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        for daemon in self._daemons.values():
            daemon.kill()
        self._kill_instances()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
