"""Build a cluster of one master and one worker from a backup, in an empty directory.

Only a running cluster can load user state. So the daemons run for that time, without the parts of the configuration
that would reach out: the app, sources, provisioners, alerts and backups. The cluster is on hold, and stays so.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psutil

from coordinator.cli.backup.file import BackupFile, Report
from coordinator.cli.backup.load import LoadInterrupted, load_user_state
from coordinator.common.config.addresses import LOOPBACK
from coordinator.common.config.document import CONFIG_NAME, resolve_path
from coordinator.common.config.loader import parse, render
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.feature_list import DEPLOYED_LLM, resolve
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.accounts import check_access, check_owner
from coordinator.common.runtime.files import make_private_directory, remove_tree, sync_directory, write_durably
from coordinator.common.runtime.lock import lock_file
from coordinator.core.machine.backup import RestoreOptions, make_nonce, restored_id, restored_state, restored_term
from coordinator.core.raft.storage.restore import IGNORED_NAMES, require_empty, restore_data_directory
from coordinator.local.daemons import STOP_TIMEOUT_S, running_with
from coordinator.local.local_cluster import LocalCluster, make_config, wait_until
from coordinator.local.machine import RECOVERING_NAME, Machine, new_cluster, without_llm

OPTIONS = RestoreOptions(user_state=True)


def build_machine(backup: BackupFile, directory: Path, *, fallback: ClusterConfig | None, report: Report) -> None:
    """Fill a directory that the caller has claimed. `fallback` has the settings and CA, if the backup lacks them."""
    machine = Machine(directory, "1")
    machine.create()
    files = dict(backup.masters.header.files)
    if CONFIG_NAME in files:
        old = parse(files.pop(CONFIG_NAME).decode(), f"{CONFIG_NAME} in the backup")
    elif fallback:
        old = fallback
        files = {path.name: path.read_bytes() for path in Path(old.security.directory).glob("authority*")}
    else:
        old = replace(new_cluster(), name=backup.masters.header.cluster_name)
    config = _write_master(backup, machine, old=old, files=files)
    _load(backup, config, directory, report)
    machine.mark_initialized()
    write_durably(machine.config_path, render(config, all_secrets=True).encode())


@contextmanager
def claiming(directory: Path) -> Iterator[None]:
    """Mark a directory as unfinished during a block. It must be empty, or have the mark of a run that was killed."""
    marker = directory / RECOVERING_NAME
    check_owner(marker)
    check_access({directory: ()})
    if not marker.exists():
        require_empty(directory)
    make_private_directory(directory)
    with marker.open("ab") as file:
        try:
            lock_file(file)
        except BlockingIOError:
            raise InvalidRequest(f"another command is restoring into {directory}; wait for it, or stop it") from None
        sync_directory(directory)
        _clear(directory)
        try:
            yield
        except BaseException:
            _clear(directory)
            file.close()  # Windows cannot delete an open file.
            marker.unlink()
            raise
    marker.unlink()
    sync_directory(directory)


def _clear(directory: Path) -> None:
    """Remove the daemons and the files of an unfinished run."""
    config_path = directory / CONFIG_NAME
    for process_id, _ in running_with(config_path):
        with suppress(psutil.NoSuchProcess):
            psutil.Process(process_id).kill()
    wait_until(lambda: not any(running_with(config_path)), STOP_TIMEOUT_S, "the daemons of an earlier run have ended")
    for path in list(directory.iterdir()):
        if path.name in (*IGNORED_NAMES, RECOVERING_NAME):
            continue
        if path.is_dir():
            remove_tree(path)
        else:
            path.unlink()


def _write_master(
    backup: BackupFile, machine: Machine, *, old: ClusterConfig, files: dict[str, bytes]
) -> ClusterConfig:
    """Write the CA's files and the master's data. Return the configuration, reduced to this machine."""
    new = ClusterConfig()
    worker = next((each for each in old.workers if not each.stateless), old.worker)
    deployed_llm: LlmSettings | None = resolve(DEPLOYED_LLM)(backup.masters.state, worker.app, saved=old.llm)
    config = replace(
        old,
        llm=deployed_llm or old.llm,
        data_directory=new.data_directory,
        security=replace(old.security, directory=new.security.directory),
        discovery=new.discovery,
        masters=(),
        masters_changed=False,
        workers=(replace(worker, id=machine.worker_id, stateless=False, peer_address="", peer_bind=""),),
        placement=replace(old.placement, replicas_follow_workers=True),
        state=replace(old.state, min_in_sync=1),
    )
    if deployed_llm:
        machine.save_key_address(config.llm.base_url)
        config = without_llm(config)
    config = machine.at_host(config, LOOPBACK)
    make_private_directory(certificates := resolve_path(machine.directory, config.security.directory))
    for name, content in files.items():
        write_durably(certificates / Path(name).name, content)
    cluster_id = restored_id(backup.masters, make_nonce(time.time(), secrets.token_bytes()), OPTIONS)
    state = restored_state(backup.masters, cluster_id, OPTIONS)
    replicas_max = state.settings.replicas_max or state.settings.replicas  # Replicas grow back as workers join.
    state = replace(state, settings=replace(state.settings, replicas=1, min_in_sync=1, replicas_max=replicas_max))
    master_id = machine.master_id
    data = resolve_path(machine.directory, config.data_directory) / master_id
    restore_data_directory(data, f"{config.name}/{master_id}", [master_id], state, restored_term(backup.masters))
    return config


def _load(backup: BackupFile, config: ClusterConfig, directory: Path, report: Report) -> None:
    blank = make_config(1, 1)
    quiet = replace(config, masters=blank.masters, worker=blank.worker, workers=blank.workers)  # On free ports.
    quiet = replace(quiet, alerts=blank.alerts, backup=blank.backup)
    quiet = replace(quiet, tasks=replace(config.tasks, sources=()), provisioner=blank.provisioner, provisioners=())
    with LocalCluster(directory, change=lambda _: quiet) as cluster:
        report("starting the cluster")
        cluster.start()
        try:
            cluster.wait_leader()
            load_user_state(cluster.client(), backup, report)
        except CoordinatorError as error:
            cluster.raise_if_dead()
            problem = error.problem if isinstance(error, LoadInterrupted) else error  # This load cannot be resumed.
            raise CoordinatorError(f"nothing was restored: {problem}") from None
