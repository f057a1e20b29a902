"""Prepare the directory of `clusterctl serve`, and settle the machine's address and its place in the cluster."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click

from coordinator.api import records
from coordinator.apps.deployments.history import SAVED_DEPLOYMENT_NAME
from coordinator.apps.dev.quickstart import check_not_in_use
from coordinator.apps.serve.own_address import default_host, is_local, leads_here, resolves
from coordinator.apps.serve.release import import_current_release
from coordinator.apps.serve.service import Service, has_systemd
from coordinator.cli.removal import Daemons, remove_daemons
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import LOOPBACK, check_address, join_address, split_address
from coordinator.common.config.document import resolve_path
from coordinator.common.config.env_file import read_env_file
from coordinator.common.config.gateway import TLS_VARIABLE, check_tls_choice
from coordinator.common.config.loader import load, master_settings, worker_settings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.output import echo
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.tls.credentials import Credentials
from coordinator.core.raft.storage.identity import FILE_NAME as IDENTITY_NAME
from coordinator.core.raft.storage.vote import VOTE_NAME
from coordinator.features.auth.enrolment.join import STATE_FILE, join_as_master
from coordinator.local.app import inspect_app
from coordinator.local.errors import LocalError
from coordinator.local.machine import (
    LLM_URL_VARIABLE,
    MASTER_PORTS,
    Machine,
    MachineCluster,
    load_config,
    master_at,
    new_cluster,
    save_config,
    with_app,
    without_llm,
)

REPLACE_TIMEOUT_S = 120.0
"""How long to wait for the masters to mark a reinstalled machine's former worker as down."""
QUERY_TIMEOUT_S = 2.0


def prepare(
    directory: Path,
    *,
    app: str | None = None,
    host: str | None = None,
    join: str | None = None,
    token: str = "",
    install: bool = False,
) -> Machine:
    """Create or update the directory. The address, the app and the ports are checked before a cluster is changed."""
    detected_host = default_host(join.split(",") if join else ())
    address = host or detected_host
    machine = Machine(directory, _joining_name(address) if join else "1")
    saved = load_config(directory)
    machine.is_joining = bool(join) and not saved
    is_service_running = _check_service(machine, install=install)
    if host and not (saved and host == machine.host(saved)):
        _check_new_host(host, detected_host)
    if host or not saved:
        machine.detects_host = not host

    if saved:
        config = _restarted_config(machine, saved, host=host, join=join)
    else:
        config = _first_config(machine, host=address, join=join, token=token)
    if app:
        config = with_app(config, app)
    _check_app(machine, config, saved=saved, install=install)
    _check_gateway(machine, config)
    if not is_service_running:
        check_not_in_use(directory, config, [machine.master_id, machine.worker_id])
        _check_saved_host(machine, config)

    if join and not saved:
        if _has_deployed_llm(machine, config):
            shell_url = "" if install else os.environ.get(LLM_URL_VARIABLE)  # A service has no shell's variables.
            machine.save_key_address(shell_url or config.llm.base_url)
            config = without_llm(config)
        _add_master(machine, config)
    if config != saved or host:
        machine.create()
        save_config(directory, config)
    return machine


def _check_service(machine: Machine, *, install: bool) -> bool:
    """Return whether the systemd service is running from the machine's directory.

    Raises LocalError if it is, unless `install` is set, which means that the service is about to be replaced.
    """
    is_running = has_systemd() and Service().is_running(machine)
    if is_running and not install:
        advice = f"replace it with `clusterctl serve install`, or run `{Service().command('stop')}`"
        raise LocalError(f"{machine.directory} is in use by the service; {advice}")
    return is_running


def _restarted_config(machine: Machine, saved: ClusterConfig, *, host: str | None, join: str | None) -> ClusterConfig:
    directory = machine.directory
    if join and not (directory / STATE_FILE).exists():
        raise LocalError(f"{directory} holds a cluster of its own, which cannot join another; use another --dir")
    return _at_current_host(machine, saved, host)


def _first_config(machine: Machine, *, host: str, join: str | None, token: str) -> ClusterConfig:
    """Return the configuration of the cluster to join, or else of a new one."""
    if join:
        machine.create()
        return _joined_config(machine, join=join, token=token, host=host)
    if machine.has_joined:
        raise LocalError(f"{machine.directory} is from an unfinished join; repeat it, or remove the directory")
    return machine.at_host(new_cluster(), host)


def _check_app(machine: Machine, config: ClusterConfig, *, saved: ClusterConfig | None, install: bool) -> None:
    app = worker_settings(config, machine.worker_id).app
    if not app:
        raise click.UsageError("the first start needs --app MODULE:APP")
    # Not at a restart: this import is unconfined, and a broken app must not keep the master down.
    is_new_app = not saved or app != worker_settings(saved, machine.worker_id).app
    data_directory = resolve_path(machine.directory, config.data_directory)
    has_release = (data_directory / machine.worker_id / SAVED_DEPLOYMENT_NAME).exists()
    if install and has_release and not is_new_app:
        import_current_release(machine, app)
    elif install or is_new_app:
        # A machine that joins gets the code and its variables from the cluster. Its worker reports any failure.
        if saved or not machine.has_joined:
            inspect_app(app)


def _check_gateway(machine: Machine, config: ClusterConfig) -> None:
    """Raise ConfigError if the worker would refuse its gateway, before a running service is replaced."""
    saved_variables = read_env_file(machine.env_path) if machine.env_path.exists() else {}
    if TLS_VARIABLE not in {**os.environ, **saved_variables}:
        check_tls_choice(worker_settings(config, machine.worker_id), config.masters)


def _joining_name(host: str) -> str:
    """Return the suffix for the master and worker ids of a joining machine: its host and a random part.

    It is new at each join, so a reinstalled machine inherits nothing from its former daemons.
    """
    readable = re.sub(r"[^A-Za-z0-9]+", "-", host)[:40]
    return f"-{readable}-{secrets.token_hex(2)}"


# Lost data


def require_data(machine: Machine, cluster: MachineCluster) -> None:
    """Raise LocalError if the master has lost its data, and could found an empty cluster in place of the old one."""
    data = cluster.data_directory / machine.master_id
    if not machine.is_initialized or any((data / name).exists() for name in (IDENTITY_NAME, VOTE_NAME)):
        return
    others = [each.grpc_address for each in load(machine.config_path).masters if each.id != machine.master_id]
    advice = "If its disk is not mounted, mount it."
    if others:
        with suppress(CoordinatorError), ClusterClient(others, credentials=cluster.credentials()) as client:
            client.status()  # Only a leader answers, and an empty master then learns from it.
            command = f"clusterctl masters replace {machine.master_id}"
            echo(f"warning: {data} was lost, and is copied from the other machines; then run `{command}`", err=True)
            return
        advice += " If most other machines have their data, start them first."
    old = f"{machine.directory}.old"
    restore = f"clusterctl restore cluster BACKUP {machine.directory} --config {old}/{machine.config_path.name}"
    raise LocalError(
        f"this machine has served before, but {data} is missing or empty. {advice} To restore a backup, move "
        f"{machine.directory} to {old}, run `{restore}` (with --identity KEY if it is encrypted), and copy "
        f"{machine.env_path.name} back. To start an empty cluster instead, only move the directory away"
    )


# The address


def _check_new_host(host: str, detected: str) -> None:
    port = MASTER_PORTS[0]
    problem = check_address(join_address(host, port))
    if problem:
        raise LocalError(f"--host {host!r} {problem}")
    if not leads_here(host, port):
        raise LocalError(
            f"--host {host} is not an address of this machine, and its port {port} is not forwarded here; "
            f"correct it, or use this machine's address {detected}"
        )


def _check_saved_host(machine: Machine, config: ClusterConfig) -> None:
    """Raise LocalError if the machine does not have its address now.

    The address may only be late, because a user's service cannot wait for the network. So nothing here advises a step
    that loses data.
    """
    host, port = split_address(master_settings(config, machine.master_id).grpc_address)
    if leads_here(host, port):
        return
    if resolves(host):
        problem = f"this machine does not have its address {host} now"
    else:
        problem = f"this machine's name {host} cannot be looked up now"
    raise LocalError(
        f"{problem}. If the network is still starting, try again, as the service does by itself. "
        "If the address has changed for good, run `clusterctl serve` once with the new --host"
    )


def detected_move(machine: Machine, config: ClusterConfig) -> str | None:
    """Return the machine's new address if its saved, auto-detected one is out of date, or else None.

    Only the machine of a cluster with a single master changes its address automatically.
    """
    if not machine.detects_host or len(config.masters) > 1:
        return None
    old_host = machine.host(config)
    # Loopback only stands in while there is no network, as early in a boot.
    if old_host != LOOPBACK and is_local(old_host):
        return None
    new_host = default_host()
    return None if new_host == old_host else new_host


def _at_current_host(machine: Machine, saved: ClusterConfig, chosen_host: str | None) -> ClusterConfig:
    old_host = machine.host(saved)
    new_host = chosen_host or detected_move(machine, saved) or old_host
    if new_host == old_host:
        return saved
    if len(saved.masters) > 1:
        raise LocalError(
            f"the other machines know this one as {old_host}; to change that, run `clusterctl machines remove "
            f"{old_host}` on another machine, erase {machine.directory}, and join again"
        )
    echo(f"This machine's address changes from {old_host} to {new_host}.")
    return machine.moved(saved, new_host)


# Membership


def _joined_config(machine: Machine, *, join: str, token: str, host: str) -> ClusterConfig:
    """Fetch the cluster's configuration, and put this machine into it, in place of any master at its address."""
    config = join_as_master(join, token, machine.worker_id, machine.directory)
    own_address = master_at(machine.master_id, host).grpc_address
    others = tuple(master for master in config.masters if master.grpc_address != own_address)
    return machine.at_host(replace(config, masters=others), host)


def _has_deployed_llm(machine: Machine, config: ClusterConfig) -> bool:
    app = worker_settings(config, machine.worker_id).app
    others = [master.grpc_address for master in config.masters if master.id != machine.master_id]
    with MachineCluster(machine, config) as cluster, ClusterClient(others, credentials=cluster.credentials()) as client:
        return any(each.app == app and each.releases and each.releases[0].llm for each in client.deployments.list())


def _add_master(machine: Machine, config: ClusterConfig) -> None:
    """Add this machine's master, and first remove the daemons that ran here before the machine was reinstalled."""
    own = master_settings(config, machine.master_id)
    worker_address = worker_settings(config, machine.worker_id).grpc_address
    others = [master.grpc_address for master in config.masters if master != own]
    # The cluster object issues the operator's certificate.
    with MachineCluster(machine, config) as cluster, ClusterClient(others, credentials=cluster.credentials()) as client:
        masters = [each for each in client.status().masters if each.grpc_address == own.grpc_address]
        masters = [each for each in masters if each.id != own.id]
        workers = [view for view in client.nodes.list().nodes if _ran_here(view.node, worker_address)]
        # A name can lead here on this machine, and elsewhere on the others, as with a clone's /etc/hosts.
        running = [each.id for each in masters if each.role != "unreachable"]
        running += [view.node.id for view in workers if view.connected]
        if running:
            raise LocalError(
                f"{machine.host(config)} is the address of a machine that still runs {' and '.join(running)}; "
                "use another --host, or stop that machine first"
            )
        former = Daemons(masters=[each.id for each in masters], workers=[view.node.id for view in workers])
        if former.ids:
            echo(f"Replacing {' and '.join(former.ids)}, which had this machine's address.")
            remove_daemons(client, former, REPLACE_TIMEOUT_S)
        client.masters.add(own.id, own.grpc_address, own.peer_address, own.http_address)


def _ran_here(node: records.Node, first_address: str) -> bool:
    """Return whether a registered worker ran on this machine, whose first worker has the gRPC address `first_address`.

    A machine's first worker must match the whole address. An additional worker need only match the host.
    """
    if node.first_worker:
        return split_address(node.grpc_address)[0] == split_address(first_address)[0]
    return node.grpc_address == first_address


def was_removed(machine: Machine, credentials: Credentials | None) -> bool:
    """Return whether the other machines confirm that this one's master is removed, and its workers drained or gone.

    They are asked because a master that was down at its removal never learns of it.
    """
    try:
        config = load_config(machine.directory)
        others = [each.grpc_address for each in config.masters if each.id != machine.master_id] if config else []
        if not others:
            return False
        with ClusterClient(others, credentials=credentials, timeout_s=QUERY_TIMEOUT_S) as client:
            if any(master.id == machine.master_id for master in client.status().masters):
                return False
            views = client.nodes.list().nodes
    except CoordinatorError, OSError:
        return False
    workers = [view for view in views if machine.worker_id in (view.node.id, view.node.first_worker)]
    return all(view.node.drain_requested and not view.replicas for view in workers)
