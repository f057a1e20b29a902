"""The master and the first worker that `clusterctl serve` runs on one machine.

The directory holds `serve.json`, `cluster.toml`, `certificates/` and `data/`. The first names the two daemons and is
written first, so that a directory with other files is never reused. `cluster.toml` is written last, so an interrupted
setup is repeated. `worker.env` has the daemons' variables, and is the only file that may be there before the others.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from coordinator.common.config.addresses import is_loopback, join_address, split_address
from coordinator.common.config.document import CONFIG_NAME, resolve_path
from coordinator.common.config.env_file import read_env_file, with_variables
from coordinator.common.config.environment import LLM_PREFIX
from coordinator.common.config.loader import master_settings, parse, render, validate, worker_settings
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import ClusterConfig, MasterSettings, PlacementSettings, WorkerSettings
from coordinator.common.config.text_files import decode_text
from coordinator.common.runtime.accounts import check_access, check_owner
from coordinator.common.runtime.data_format import DAEMON_FILES, check_formats
from coordinator.common.runtime.files import make_private_directory, read_if_exists, write_durably
from coordinator.local.daemons import Daemon, Process
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import LocalCluster

RECOVERING_NAME = "backup-recover.unfinished"
"""A file that exists until `clusterctl restore cluster` has finished."""
MARKER_NAME = "serve.json"
TOKEN_NAME = "token"
INITIALIZED_NAME = "initialized"
"""An empty file beside `data/`, which tells a machine that has lost its data from a new one."""
ENV_NAME = "worker.env"
LLM_URL_VARIABLE = f"{LLM_PREFIX}BASE_URL"
MASTER_PORTS = (7101, 7151, 7201)
"""gRPC, Raft and HTTP."""
WORKER_PORTS = {"grpc": 7301, "http": 7401, "gateway": 7501}
_HEADER = "# Read at each start. When clusterctl rewrites this file, it keeps your settings, but not your comments.\n\n"
_ENV_HEADER = "# Variables for the app, as NAME=value. Each deployment reads them again.\n"


class AttachedDaemon(Daemon):
    """A daemon that logs to this process's output. Unlike a file, a terminal or the journal cannot fill the disk."""

    def _spawn(self) -> Process:
        return subprocess.Popen(
            self.command,
            stdin=subprocess.DEVNULL,
            env=self.environment,
            pass_fds=self.descriptors,
            start_new_session=True,
        )


class MachineCluster(LocalCluster):
    """The daemons of a configuration that run on this machine."""

    daemon_class = AttachedDaemon

    def __init__(self, machine: Machine, config: ClusterConfig) -> None:
        masters = (master_settings(config, machine.master_id),)
        workers = (worker_settings(config, machine.worker_id),)
        super().__init__(machine.directory, existing=replace(config, masters=masters, workers=workers))

    def stop(self, daemon_ids: Iterable[str] | None = None) -> list[str]:
        """Stop as `LocalCluster` does, but always give running steps their full grace period."""
        if daemon_ids is None:
            return self._stop_everything(is_hurried=False)
        return super().stop(daemon_ids)

    def _kill_instances(self) -> None:
        """Leave them at `close`, because `serve install` also opens the directory of a running service."""


class Machine:
    """The directory of one machine."""

    def __init__(self, directory: Path, name: str) -> None:
        """Read the daemons' ids, or derive them from `name` for a new directory. Raises OSError."""
        self.directory = directory
        self.config_path = directory / CONFIG_NAME
        self.env_path = directory / ENV_NAME
        marker = read_if_exists(directory / MARKER_NAME)
        ids = json.loads(marker) if marker else {"master": f"m{name}", "worker": f"w{name}"}
        self.master_id: str = ids["master"]
        self.worker_id: str = ids["worker"]
        self.detects_host = bool(ids.get("detects_host"))
        """Whether the address is that of the default route, and not one that the operator chose."""
        self.worker_count = int(ids.get("worker_count", 0))
        """The operator's --workers; 0 to follow the machine's size."""
        self.is_joining = False
        """Whether this process has added it to its cluster."""

    @property
    def is_initialized(self) -> bool:
        """Whether its master has had data."""
        return (self.directory / INITIALIZED_NAME).exists()

    def mark_initialized(self) -> None:
        """Record that its master has data. Raises OSError."""
        marker = self.directory / INITIALIZED_NAME
        if not marker.exists():
            write_durably(marker, b"")

    @property
    def has_joined(self) -> bool:
        """Whether this is not the machine that has created the cluster."""
        return self.master_id != "m1"

    def create(self) -> None:
        """Create the directory and record the daemons' ids and the other attributes."""
        make_private_directory(self.directory)
        ids = {
            "master": self.master_id,
            "worker": self.worker_id,
            "detects_host": self.detects_host,
            "worker_count": self.worker_count,
        }
        write_durably(self.directory / MARKER_NAME, json.dumps(ids).encode())

    def save_variables(self, variables: Mapping[str, str]) -> None:
        """Set variables in `worker.env`. Create the file even for none, because the worker needs it.

        Raises ConfigError or OSError.
        """
        content = read_if_exists(self.env_path)
        if content is None or variables:
            text = _ENV_HEADER if content is None else decode_text(content, str(self.env_path))
            write_durably(self.env_path, with_variables(text, variables).encode())

    def save_key_address(self, url: str) -> None:
        """Keep `llm.base_url` in `worker.env`, unless that has one. Raises ConfigError or OSError.

        A machine's key is sent only to the address that the machine itself has for it.
        """
        saved = read_env_file(self.env_path) if self.env_path.exists() else {}
        if url and LLM_URL_VARIABLE not in saved:
            self.save_variables({LLM_URL_VARIABLE: url})

    def host(self, config: ClusterConfig) -> str:
        """Return the name or IP address that this machine advertises."""
        return split_address(master_settings(config, self.master_id).grpc_address)[0]

    def moved(self, config: ClusterConfig, new_host: str) -> ClusterConfig:
        """Replace this machine's host, and keep the ports and bind addresses that the operator has changed."""
        old_host = self.host(config)
        masters = [_moved(each, old_host, new_host) if each.id == self.master_id else each for each in config.masters]
        workers = [_moved(each, old_host, new_host) if each.id == self.worker_id else each for each in config.workers]
        return replace(config, masters=tuple(masters), workers=tuple(workers))

    def at_host(self, config: ClusterConfig, host: str) -> ClusterConfig:
        """Add this machine's daemons to a configuration, or move them to another address. Raises ConfigError."""
        worker = next((each for each in config.workers if each.id == self.worker_id), None)
        if worker is None:
            # One gateway with TLS would make the proxy leave out all those of a cluster that has turned it off.
            choices = {each.gateway_tls for each in (config.worker, *config.workers)}
            has_tls = True in choices or False not in choices
            worker = replace(config.worker, id=self.worker_id, gateway_tls=has_tls)
        for kind, port in WORKER_PORTS.items():
            addresses = {f"{kind}_address": join_address(host, port), f"{kind}_bind": _bind(host, port)}
            worker = replace(worker, **addresses)  # type: ignore[arg-type]
        masters = {each.id: each for each in (*config.masters, master_at(self.master_id, host))}
        workers = {each.id: each for each in (*config.workers, worker)}
        config = replace(config, masters=tuple(map(masters.__getitem__, sorted(masters))))
        config = replace(config, workers=tuple(map(workers.__getitem__, sorted(workers))))
        validate(config)
        return config


def check_directory_account(directory: Path, marker_name: str = MARKER_NAME) -> None:
    """Raise WrongAccount unless this account may run a cluster from a directory, or create it."""
    check_owner(directory / marker_name)
    check_access({directory: [marker_name, CONFIG_NAME, ENV_NAME]})


def files_of_daemon(daemon_id: str) -> list[str]:
    """Return glob patterns for what a daemon needs in a cluster's directory.

    The rest may be another account's, such as the data of a worker that runs as root for its cron jobs.
    """
    own = f"data/{daemon_id}"
    patterns = ["certificates", "certificates/authority.*", f"certificates/*-{daemon_id}.*"]
    patterns += ["data", "data/_*", f"data/_*/{daemon_id}", own]
    patterns += [f"{parent}/{each}" for parent in (own, f"data/_releases/{daemon_id}") for each in DAEMON_FILES]
    return patterns


def load_config(directory: Path, marker_name: str = MARKER_NAME) -> ClusterConfig | None:
    """Return the saved configuration, or None before the setup is complete. Raises CoordinatorError or OSError."""
    # First, because another release's configuration may have options that this one lacks.
    check_formats(directory / ClusterConfig().data_directory)
    names = {path.name for path in directory.iterdir()} - {"lost+found", ENV_NAME} if directory.exists() else set()
    if RECOVERING_NAME in names:
        raise LocalError(f"the restore into {directory} is unfinished; repeat `clusterctl restore cluster`")
    if names and marker_name not in names:
        raise LocalError(f"{directory} is not empty and has no {marker_name}; choose another with --dir")
    # Not `load`: this may be written back, and must not gain environment overrides or absolute paths.
    content = read_if_exists(path := directory / CONFIG_NAME)
    if content is None:
        return None
    config = parse(decode_text(content, str(path)), str(path))
    check_formats(resolve_path(directory, config.data_directory))
    return config


def save_config(directory: Path, config: ClusterConfig) -> None:
    """Replace the configuration atomically."""
    write_durably(directory / CONFIG_NAME, (_HEADER + render(config)).encode())


def new_cluster() -> ClusterConfig:
    """Build the configuration of a new cluster, without its daemons."""
    # A write needs two copies, so five machines need four to survive the failure of any two.
    placement = PlacementSettings(replicas=4, replicas_follow_workers=True)
    return ClusterConfig(name="fleet", tasks=TaskSettings.of_new_cluster(), placement=placement)


def with_app(config: ClusterConfig, app: str) -> ClusterConfig:
    """Make every worker run this app."""
    workers = tuple(replace(worker, app=app) for worker in config.workers)
    return replace(config, worker=replace(config.worker, app=app), workers=workers)


def without_llm(config: ClusterConfig) -> ClusterConfig:
    """Keep only the key of [llm]. A copy of the rest would go stale, and the next deployment from here would use it."""
    return replace(config, llm=LlmSettings(api_key=config.llm.api_key, api_key_file=config.llm.api_key_file))


def master_at(master_id: str, host: str, offset: int = 0) -> MasterSettings:
    """Return the settings of a master on the standard ports, plus `offset`."""
    addresses = (join_address(host, port + offset) for port in MASTER_PORTS)
    return MasterSettings(master_id, *addresses, *(_bind(host, port + offset) for port in MASTER_PORTS))


def _moved[Settings: (MasterSettings, WorkerSettings)](daemon: Settings, old_host: str, new_host: str) -> Settings:
    changes: dict[str, Any] = {}
    for kind in ("grpc", "peer", "http", "gateway", "critical"):
        address = getattr(daemon, f"{kind}_address", "")
        if not address:
            continue
        host, port = split_address(address)
        if host != old_host:
            continue
        changes[f"{kind}_address"] = join_address(new_host, port)
        if getattr(daemon, f"{kind}_bind") == _bind(old_host, port):
            changes[f"{kind}_bind"] = _bind(new_host, port)
    return replace(daemon, **changes)


def _bind(host: str, port: int) -> str:
    """Return the bind address: all interfaces, because a machine's own name may resolve to loopback on it."""
    return "" if is_loopback(join_address(host, port)) else join_address("::" if ":" in host else "0.0.0.0", port)
