"""Load and render the cluster configuration.

Environment variables take precedence over the file, and the file over the defaults. A `ConfigError` lists every error
with its location, key, value and remedy.
"""

import dataclasses
import hashlib
import os
import pathlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.document import CONFIG_NAME, base_directory, parse_document, read_document, resolve_path
from coordinator.common.config.environment import (
    CONFIG_VARIABLE,
    CONSUL_TOKEN_VARIABLE,
    defines_masters,
    override_values,
)
from coordinator.common.config.reader import Reader
from coordinator.common.config.rules import check_daemons
from coordinator.common.config.schema import Table, format_table, list_options, to_table
from coordinator.common.config.sdk import (
    BrowserSettings,
    CacheSettings,
    LlmSettings,
    SandboxSettings,
    WorkspaceSettings,
)
from coordinator.common.config.settings import (
    ClusterConfig,
    ConsulSettings,
    LoggingSettings,
    MasterSettings,
    WorkerSettings,
)
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import check_id

if TYPE_CHECKING:
    from coordinator.api import records
    from coordinator.common.model import Member

# The plain options of ClusterConfig are in [cluster]; each of its other fields is a section.
_CLUSTER_OPTIONS = [option for option in list_options(ClusterConfig) if not option.table_class]
_SECTIONS = [option for option in list_options(ClusterConfig) if option.table_class]


def find_daemon_config(argument: pathlib.Path | None) -> pathlib.Path | None:
    """Return `argument`, $CLUSTER_CONFIG or ./cluster.toml, or None if the environment replaces the file."""
    if explicit := argument or os.environ.get(CONFIG_VARIABLE):
        return pathlib.Path(os.path.expanduser(explicit))
    return None if defines_masters() and not os.path.exists(CONFIG_NAME) else pathlib.Path(CONFIG_NAME)


def load(path: pathlib.Path | None, environment: Mapping[str, str] = os.environ) -> ClusterConfig:
    """Read a file, apply environment overrides and resolve directories relative to the file. Raises ConfigError.

    With None, read only the environment, and resolve directories relative to the working directory.
    """
    document, report = read_document(path, environment)
    return _resolve_paths(_read(document, report), base_directory(path))


def _resolve_paths(config: ClusterConfig, parent: pathlib.Path) -> ClusterConfig:
    key_file = config.llm.api_key_file
    return dataclasses.replace(
        config,
        browser=dataclasses.replace(config.browser, executable=os.path.expanduser(config.browser.executable)),
        llm=dataclasses.replace(config.llm, api_key_file=key_file and str(resolve_path(parent, key_file))),
        data_directory=str(resolve_path(parent, config.data_directory)),
        security=dataclasses.replace(config.security, directory=str(resolve_path(parent, config.security.directory))),
    )


def parse(text: str, source: str, *, environment: Mapping[str, str] | None = None) -> ClusterConfig:
    """Parse TOML text, with the overrides in `environment`. `source` names the file in errors. Raises ConfigError."""
    document, report = parse_document(text, source, environment or {})
    return _read(document, report)


def validate(config: ClusterConfig) -> None:
    """Check a configuration built in code against the same rules as a file. Raises ConfigError."""
    _read(_to_document(config), Report())


def render(config: ClusterConfig, *, complete: bool = False, all_secrets: bool = False) -> str:
    """Return `config` as TOML.

    Args:
        complete: Include default values.
        all_secrets: Include secrets that came from the environment, except for this machine's CONSUL_HTTP_TOKEN.
    """
    return "\n".join(format_table(_to_document(config, complete, all_secrets))).lstrip() + "\n"


def read_sections(document: Table, report: Report) -> ClusterConfig:
    """Read a document that need not define a whole cluster. An invalid option is reported, and gets its default."""
    reader = Reader(report)
    values = reader.read_options(_CLUSTER_OPTIONS, document.get("cluster", {}), ("cluster",))
    config = ClusterConfig(**values, **reader.read_options(_SECTIONS, document, (), extra_keys=["cluster"]))
    reader.compare_options()
    return config


def _read(document: Table, report: Report) -> ClusterConfig:
    config = read_sections(document, report)
    check_daemons(config, report, worker_ids=[worker.id for worker in config.workers])
    report.raise_if_invalid()
    return config


def _to_document(config: ClusterConfig, complete: bool = False, all_secrets: bool = False) -> Table:
    omitted = {os.environ.get(CONSUL_TOKEN_VARIABLE, "")} if all_secrets else override_values()
    table = to_table(config, complete=complete, omit_secrets=omitted)
    cluster = {option.key: table.pop(option.key, option.default) for option in _CLUSTER_OPTIONS}
    return {"cluster": cluster, **table}


def shared_digest(config: ClusterConfig) -> str:
    """Hash the settings that all masters must agree on, including cron jobs.

    Per-process, backup, provisioner and worker settings are excluded. So are the masters: the Raft log is
    authoritative for those, and files may be updated later. Job environment values are excluded because every role can
    read the digest and could use it to test guesses.
    """
    jobs = [
        dataclasses.replace(job, environment=tuple((name, "") for name, _ in job.environment))
        for job in config.cron.jobs
    ]
    shared = dataclasses.replace(
        config,
        data_directory="",
        backup=ClusterConfig().backup,
        alerts=config.alerts.without_secrets(),
        masters=(),
        masters_changed=False,
        discovery=dataclasses.replace(config.discovery, consul=ConsulSettings()),
        security=dataclasses.replace(config.security, directory=""),
        cron=dataclasses.replace(config.cron, jobs=tuple(sorted(jobs, key=lambda job: job.id))),
        llm=LlmSettings(),
        cache=CacheSettings(),
        browser=BrowserSettings(),
        workspace=WorkspaceSettings(),
        sandbox=SandboxSettings(),
        logging=LoggingSettings(),
        provisioner=ClusterConfig().provisioner,
        provisioners=(),
        shard_provisioner=ClusterConfig().shard_provisioner,
        worker=WorkerSettings(),
        workers=(),
    )
    return hashlib.sha256(repr(to_table(shared)).encode()).hexdigest()[:16]


def worker_settings(config: ClusterConfig, worker_id: str) -> WorkerSettings:
    """Return a worker's settings, or the [worker] defaults if it is unlisted. Raises ConfigError for a bad id."""
    for worker in config.workers:
        if worker.id == worker_id:
            return worker
    if advice := check_id(worker_id):
        raise ConfigError([f"{worker_id!r} is not a valid worker id; {advice}"])
    ids = [master.id for master in config.masters] + [worker.id for worker in config.workers]
    if taken := [other for other in ids if other.casefold() == worker_id.casefold()]:
        raise ConfigError([f"the id {worker_id} is taken by {taken[0]} in the configuration; use another"])
    return dataclasses.replace(config.worker, id=worker_id)


def master_settings(config: ClusterConfig, master_id: str) -> MasterSettings:
    """Return a master's settings. Raises ConfigError for an unknown id."""
    for master in config.masters:
        if master.id == master_id:
            return master
    known = ", ".join(master.id for master in config.masters)
    raise ConfigError([f"{master_id!r} is not a master of this configuration; use one of {known}"])


def with_masters(
    config: ClusterConfig, masters: Iterable[MasterSettings | Member | records.Master], own_id: str
) -> ClusterConfig:
    """Replace the configured masters with the cluster's current ones. The table of `own_id` is kept in any case."""
    tables = {
        each.id: MasterSettings(each.id, each.grpc_address, each.peer_address, each.http_address) for each in masters
    }
    tables[own_id] = master_settings(config, own_id)
    return dataclasses.replace(config, masters=tuple(tables[id] for id in sorted(tables)), masters_changed=True)


def config_without_cluster() -> ClusterConfig:
    """Return the defaults, changed by variables such as CLUSTER__LLM__MODEL, for a command that needs no cluster."""
    smallest = 'masters.m1 = {grpc_address = "localhost:1", peer_address = "localhost:2", http_address = "localhost:3"}'
    return parse(smallest, "environment", environment=os.environ)
