"""Build a cluster of one master and one worker from a scheduled backup, in an empty directory.

Only a running cluster can load user state. So the daemons run for that time, without the parts of the configuration
that would reach out: the app, sources, provisioners, alerts and backups.
"""

from __future__ import annotations

import secrets
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from coordinator.cli.backup.file import BackupFile, Report, read_backup
from coordinator.cli.backup.load import load_user_state
from coordinator.common.config.loader import CONFIG_NAME, parse, render
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.files import make_private_directory, remove_tree, write_durably
from coordinator.core.machine.backup import RestoreOptions, make_nonce, restored_id, restored_state, restored_term
from coordinator.core.raft.storage.restore import require_empty, restore_data_directory
from coordinator.dev.local_cluster import LocalCluster, make_config
from coordinator.dev.machine import MARKER_NAME, Machine
from coordinator.features.backups.location import Location

MACHINE_NAME, MASTER_ID, WORKER_ID = "1", "m1", "w1"


def recover(url: str, identity_path: Path | None, directory: Path, pause_cron: bool, report: Report) -> BackupFile:
    """Restore a file, or the newest backup in a directory or bucket. A failure leaves `directory` empty."""
    require_empty(directory)
    Machine(directory, MACHINE_NAME).create()
    try:
        with tempfile.TemporaryDirectory(dir=directory) as scratch:
            path = Path(url) if Path(url).is_file() else _fetch_newest(Location(url), Path(scratch))
            backup = read_backup(path, report, identity_path)
            config = _write_master(backup, directory, RestoreOptions(pause_cron, user_state=True))
            _load(backup, config, directory, report)
        write_durably(directory / CONFIG_NAME, render(config, all_secrets=True).encode())
    except BaseException:
        for name in (CONFIG_NAME, MARKER_NAME):
            (directory / name).unlink(missing_ok=True)
        for name in ("certificates", "data", "logs"):
            remove_tree(directory / name)
        raise
    return backup


def _fetch_newest(location: Location, scratch: Path) -> Path:
    backups = location.backups()
    if len(clusters := sorted({backup.cluster for backup in backups})) != 1:
        found = f"backups of the clusters {', '.join(clusters)}" if clusters else "no scheduled backup"
        raise InvalidRequest(f"{location.directory or 'the bucket'} has {found}; name another place, or one file")
    return location.fetch(backups[-1].name, scratch)


def _write_master(backup: BackupFile, directory: Path, options: RestoreOptions) -> ClusterConfig:
    """Write the CA's files and the master's data. Return the configuration, reduced to this machine."""
    files = dict(backup.masters.header.files)
    if CONFIG_NAME not in files:
        raise InvalidRequest(f"{backup.path} is not a scheduled backup, and has no keys; use `clusterctl restore`")
    old, new = parse(files.pop(CONFIG_NAME).decode(), f"{CONFIG_NAME} in the backup"), make_config(1, 1)
    worker = next((each for each in old.workers if not each.stateless), old.worker)
    config = replace(
        old,
        data_directory=new.data_directory,
        security=replace(old.security, directory=new.security.directory),
        discovery=new.discovery,
        masters=new.masters,
        masters_changed=False,
        workers=(replace(worker, id=WORKER_ID, stateless=False, **_addresses(new)),),
        placement=replace(old.placement, replicas_follow_workers=True),
        state=replace(old.state, min_in_sync=1),
    )
    make_private_directory(certificates := directory / config.security.directory)
    for name, content in files.items():
        write_durably(certificates / Path(name).name, content)
    cluster_id = restored_id(backup.masters, make_nonce(time.time(), secrets.token_bytes()), options)
    state = restored_state(backup.masters, cluster_id, options)
    replicas_max = state.settings.replicas_max or state.settings.replicas  # They return as machines join.
    state = replace(state, settings=replace(state.settings, replicas=1, min_in_sync=1, replicas_max=replicas_max))
    data = directory / config.data_directory / MASTER_ID
    restore_data_directory(data, f"{config.name}/{MASTER_ID}", [MASTER_ID], state, restored_term(backup.masters))
    return config


def _addresses(config: ClusterConfig) -> dict[str, Any]:
    return {name: value for name, value in asdict(config.worker).items() if name.endswith(("_address", "_bind"))}


def _load(backup: BackupFile, config: ClusterConfig, directory: Path, report: Report) -> None:
    blank = make_config(1, 1)
    quiet = replace(config, worker=blank.worker, workers=blank.workers, alerts=blank.alerts, backup=blank.backup)
    quiet = replace(quiet, tasks=replace(config.tasks, sources=()), provisioner=blank.provisioner, provisioners=())
    with LocalCluster(directory, change=lambda _: quiet) as cluster:
        report("starting the cluster")
        cluster.start()
        try:
            cluster.wait_leader()
            load_user_state(cluster.client(), backup, report)
        except CoordinatorError as error:
            cluster.raise_if_dead()
            raise CoordinatorError(f"nothing was restored: {str(error).partition('; resume with')[0]}") from None
