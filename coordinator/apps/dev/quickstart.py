"""The persistent cluster of `clusterctl dev`: its configuration, directory and readiness.

The directory is that of a LocalCluster plus `quickstart.json`. This marker is written first, so that a directory with
other files is never reused. Users may edit `cluster.toml` between starts.

Only the cluster in the default directory has the standard ports, which the guides name. Any other gets free ones when
it is created, and keeps them. So clusters in different directories can run together, whichever starts first.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coordinator.client import ClusterClient
from coordinator.common.config.addresses import LOOPBACK, split_address
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.settings import (
    ClusterConfig,
    DiscoverySettings,
    MasterSettings,
    PlacementSettings,
    WorkerSettings,
)
from coordinator.common.console.output import echo, join_lines
from coordinator.common.model.cron import PRIORITY_CLASSES, CronJobSpec
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.accounts import check_access
from coordinator.common.runtime.files import write_durably
from coordinator.local.daemons import running_with
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout, make_config, wait_until
from coordinator.local.local_worker import LocalWorker, default_directory
from coordinator.local.machine import files_of_daemon, master_at, save_config
from coordinator.local.ports import free_ports

MARKER_NAME = "quickstart.json"
READY_TIMEOUT_S = 60.0
START_TIMEOUT_S = 180.0
"""For all daemons to start. Where opening a file is slow, their imports alone take almost a minute on two cores."""
_EXAMPLE_LOOPS = (
    ("*/5 * * * *", "high"),
    ("*/10 * * * *", "high"),
    ("*/15 * * * *", "medium"),
    ("*/15 * * * *", "medium"),
    ("*/30 * * * *", "medium"),
    ("*/30 * * * *", "medium"),
    ("0 * * * *", "low"),
    ("0 * * * *", "low"),
    ("0 */2 * * *", "low"),
    ("0 */3 * * *", "low"),
    ("0 */6 * * *", "low"),
    ("0 */12 * * *", "low"),
    ("0 0 * * *", "low"),
    ("0 0 * * 0", "low"),
    ("0 0 1 * *", "low"),
)


def default_config(*, is_full: bool, has_standard_ports: bool) -> ClusterConfig:
    """Build the configuration of a new quickstart, with one master or three."""
    if has_standard_ports:
        masters = tuple(master_at(f"m{index + 1}", LOOPBACK, index) for index in range(3))
    else:
        masters = make_config(masters=3, workers=0).masters
    config = ClusterConfig(name="quickstart", masters=masters, backup=BackupSettings(warn_if_missing=False))
    if is_full:
        # People add and remove workers here to watch shards move, and have no traffic that a cooldown would protect.
        return replace(config, placement=PlacementSettings(replicas=2, move_cooldown_s=0.0))
    return replace(config, masters=masters[:1], placement=PlacementSettings(replicas=2, replicas_follow_workers=True))


def with_example_jobs(config: ClusterConfig) -> ClusterConfig:
    """Set fifteen jobs with the times of the loops in the example cluster.toml, which is not installed.

    Those loops name the example assistant's tasks, which other apps lack. So these jobs only read the clock.
    """
    jobs = tuple(
        CronJobSpec(
            id=f"loop_{number:02}",
            schedule=schedule,
            priority_class=PRIORITY_CLASSES[priority],
            python="time:time",
            jitter_s=30.0 if number > 1 else 0.0,
        )
        for number, (schedule, priority) in enumerate(_EXAMPLE_LOOPS, 1)
    )
    return replace(config, cron=replace(config.cron, jobs=jobs))


def with_cross_user_instances(config: ClusterConfig, names: Sequence[str]) -> ClusterConfig:
    """Let these pools' stateless instances run and submit `cross_user` tasks. They all run on this machine."""
    pools = {pool.name: pool for pool in config.tasks.pools}
    pools |= {name: replace(config.tasks.pool(name), cross_user_instances=True) for name in names}
    return replace(config, tasks=replace(config.tasks, pools=tuple(pools[name] for name in sorted(pools))))


def with_discovery(config: ClusterConfig, consul_address: str | None) -> ClusterConfig:
    """Select Consul at this address, or embedded discovery for None."""
    if consul_address is None:
        return replace(config, discovery=DiscoverySettings())
    consul = replace(config.discovery.consul, address=consul_address)
    return replace(config, discovery=DiscoverySettings(backend="consul", consul=consul))


def with_workers(config: ClusterConfig, count: int, *, has_standard_ports: bool) -> ClusterConfig:
    """Add whichever of the workers w1 to w`count` are missing."""
    workers = {worker.id: worker for worker in config.workers}
    for number in range(1, count + 1):
        if f"w{number}" not in workers:
            workers[f"w{number}"] = _new_worker(config.worker, number, has_standard_ports=has_standard_ports)
    return replace(config, workers=tuple(workers[name] for name in sorted(workers)))


def _new_worker(defaults: WorkerSettings, number: int, *, has_standard_ports: bool) -> WorkerSettings:
    if has_standard_ports:
        grpc_port = 7300 + number
        http_port = 7400 + number
        gateway_port = 7500 + number
        critical_address = ""
    else:
        # The worker picks these three at each start. The gateway's is saved, so that an open chat page can reconnect.
        grpc_port = 0
        http_port = 0
        critical_address = f"{LOOPBACK}:0"
        [gateway_port] = free_ports(1)
    return replace(
        defaults,
        id=f"w{number}",
        grpc_address=f"{LOOPBACK}:{grpc_port}",
        http_address=f"{LOOPBACK}:{http_port}",
        gateway_address=f"{LOOPBACK}:{gateway_port}" if defaults.gateway_address else "",
        critical_address=critical_address,
    )


def save_directory(directory: Path, config: ClusterConfig) -> None:
    """Create the quickstart directory, or replace its configuration atomically. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    write_durably(directory / MARKER_NAME, b"{}")
    save_config(directory, config)


def check_not_in_use(directory: Path, config: ClusterConfig, daemon_ids: Sequence[str]) -> None:
    """Raise LocalError if daemons already run from the directory or a port of these is taken.

    Raise WrongAccount if their files are another account's. They would otherwise fail one by one, in their logs.
    """
    if running := sorted(running_with(directory / CONFIG_NAME)):
        names = ", ".join(f"{name} (process {process})" for process, name in running)
        raise LocalError(
            f"{directory} is in use by {names}; stop the command or service that started them, "
            f"or run: kill {' '.join(str(process) for process, _ in running)}"
        )
    check_access({directory: [pattern for each in daemon_ids for pattern in files_of_daemon(each)]})
    daemons: list[MasterSettings | WorkerSettings] = [*config.masters, *config.workers]
    for daemon in daemons:
        if daemon.id in daemon_ids:
            check_ports(daemon)


def check_ports(daemon: MasterSettings | WorkerSettings) -> None:
    """Raise LocalError if a port of the daemon is taken."""
    for kind in ("gRPC", "peer", "HTTP", "gateway", "critical"):
        option = kind.lower()
        if not (address := getattr(daemon, f"{option}_bind", "") or getattr(daemon, f"{option}_address", "")):
            continue
        host, port = split_address(address)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            if os.name != "nt":  # Like the daemons, accept a port that only has connections in TIME_WAIT.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                raise LocalError(
                    f"port in use: {address} ({kind} port of {daemon.id}): {error.strerror}; "
                    "stop the process that uses it (another `clusterctl dev` or `serve`?)"
                ) from None


def active_workers(client: ClusterClient) -> set[str]:
    """Return the ids of the workers that are active, connected and not suspected."""
    return {
        view.node.id
        for view in client.nodes.list().nodes
        if view.node.state == "active" and view.connected and not view.node.suspect_since_unix_ms
    }


def is_replicated(client: ClusterClient, replicas: int) -> bool:
    """Return whether every shard is initialized and has its primary and in-sync replicas on active workers."""
    stateless = {view.node.id for view in client.nodes.list().nodes if view.node.is_stateless}
    active, shards = active_workers(client) - stateless, client.shards.list().shards
    return bool(shards) and all(
        shard.initialized and shard.primary in active and len(set(shard.in_sync) & active) >= min(replicas, len(active))
        for shard in shards
    )


def _stopped_joined_workers(client: ClusterClient) -> set[str]:
    """Return the workers with shards that `nodes join` once started on this machine, and that are not running."""
    holders = {name for shard in client.shards.list().shards for name in shard.in_sync}
    workers = [LocalWorker(name, default_directory(name)) for name in holders - active_workers(client)]
    return {worker.id for worker in workers if worker.joined_id() == worker.id and worker.process() is None}


def wait_serving(cluster: LocalCluster, client: ClusterClient, worker_ids: Sequence[str]) -> None:
    """Wait until the workers run their app and every shard and job is assigned. Raises LocalError if a daemon exits.

    Unlike `LocalCluster.wait_ready`, this accepts fewer workers than replicas and is not satisfied by the worker
    states that the masters saved before a restart.
    """
    announced: set[str] = set()

    def is_serving() -> bool:
        if exited := cluster.exited():
            raise LocalError(exited[0])
        running = {each.id for each in client.tasks.catalog().instances.values() if each.is_alive}
        if missing := sorted(set(worker_ids) - (active_workers(client) & running)):
            raise CoordinatorError(f"{', '.join(missing)} did not load the app and join")
        if (status := client.status()).jobs_without_owner or not is_replicated(client, status.settings.replicas):
            # A joined worker outlives the others, so it may have a shard's only current replica.
            for name in sorted(_stopped_joined_workers(client) - announced):
                announced.add(name)
                echo(f"waiting for the shards of {name}; in another terminal, run `clusterctl nodes join {name}`")
            raise CoordinatorError("; ".join(status.problems) or "shards or jobs are not assigned")
        return True

    try:
        wait_until(is_serving, START_TIMEOUT_S, "the cluster is not ready")
    except WaitTimeout as error:
        lines = (cluster.process(each).last_log_line() for each in (*cluster.master_ids, *worker_ids))
        logs = f"the logs in {cluster.directory / 'logs'} end with:"
        raise LocalError(join_lines(f"{error}; {logs}", *filter(None, lines))) from None
