"""clusterctl serve: run a durable master and worker on this machine."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import time
from pathlib import Path

import click

from coordinator.cli.dev import stop_cluster, stop_signals
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import LOOPBACK
from coordinator.common.config.loader import load, worker_settings
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Session, pass_session
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.model.options import DAY_S
from coordinator.common.rpc.locator import state_directory
from coordinator.common.runtime.endpoints import own_ip
from coordinator.common.runtime.files import write_durably
from coordinator.dev import service
from coordinator.dev.app import inspect_app
from coordinator.dev.errors import LocalError
from coordinator.dev.machine import Machine, MachineCluster, new_cluster, with_app
from coordinator.dev.quickstart import READY_TIMEOUT_S, check_not_in_use

POLL_S = 0.5
RESTART_DELAY_S = 2.0
TOKEN_NAME = "token"
TOKEN_DAYS = 365


@click.command()
@click.option("--app", metavar="MODULE:APP", help="The app to run, which may be in the current directory. Remembered.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for configuration, keys and data (default: ~/.local/state/coordinator/serve).",
)
@click.option("--host", help="This machine's name or IP address (default: that of its default route). Remembered.")
@click.option("--install", is_flag=True, help="Install and start it as the systemd service `fleet`, then exit.")
@pass_session
def serve(session: Session, app: str | None, directory: Path | None, host: str | None, install: bool) -> None:
    """Run a durable cluster on this machine: one master and one worker.

    Every write is on disk before it is acknowledged, but one machine has only one copy. All connections use TLS, and
    HTTP callers need the token in DIR/token. A daemon that crashes is restarted. See tools/docs/deploy/serve.md.

    \b
    Examples:
      clusterctl serve --app my_agent:app
      clusterctl serve --install
    """
    check_extra("server", "a cluster")
    if session.config_path or session.addresses:
        raise click.UsageError("serve keeps its own configuration; use --dir instead of --config or --address")
    if directory is None and os.environ.get("SUDO_USER"):
        raise click.UsageError("under sudo, the default directory would be root's; omit sudo, or name one with --dir")
    if install:
        service.require_systemd()
    for number in stop_signals():
        signal.signal(number, signal.default_int_handler)
    try:
        machine = Machine((directory or state_directory() / "serve").expanduser().absolute(), "1")
        _prepare(machine, app, host)
        with MachineCluster(machine, load(machine.config_path)) as cluster:
            (_install if install else _run)(machine, cluster)
    except OSError as error:
        raise LocalError(str(error)) from None


def _prepare(machine: Machine, app: str | None, host: str | None) -> None:
    """Check the app and the ports, and only then create or update the directory."""
    saved = machine.load()
    config = saved or new_cluster()
    if host or not saved:
        config = machine.at_host(config, host or _default_host())
    config = with_app(config, app) if app else config
    if not (app := worker_settings(config, machine.worker_id).app):
        raise click.UsageError("the first start needs --app MODULE:APP")
    inspect_app(app)
    check_not_in_use(machine.directory, config, [machine.master_id, machine.worker_id])
    if config != saved:
        machine.create()
        machine.save(config)


def _default_host() -> str:
    try:
        return own_ip(())
    except ConfigError:  # This machine has no network.
        return LOOPBACK


def _install(machine: Machine, cluster: MachineCluster) -> None:
    log = service.install(machine.directory)
    client, deadline_s = cluster.client(), time.monotonic() + READY_TIMEOUT_S
    while not (summary := _summary(machine, cluster, client)):
        if time.monotonic() > deadline_s:
            raise LocalError(f"the service is installed, but not serving after {READY_TIMEOUT_S:g} s; see `{log}`")
        time.sleep(POLL_S)
    environment = f"Put its environment variables into {machine.directory / 'worker.env'}."
    echo(join_lines(summary, "", f"The service starts at boot. For its log, run `{log}`.", environment))


def _run(machine: Machine, cluster: MachineCluster) -> None:
    """Run the daemons until a signal arrives, or until both have exited cleanly."""
    daemons, client = (
        [cluster.process(each) for each in (machine.master_id, machine.worker_id)],
        cluster.client(timeout_s=RESTART_DELAY_S),
    )
    summary = ""
    try:
        for daemon in daemons:
            daemon.start()
        while any(daemon.exit_status != 0 for daemon in daemons):
            for daemon in daemons:
                if daemon.exit_status and not summary:
                    raise LocalError(f"{daemon.id} exited with status {daemon.exit_status}; its error is above")
                if daemon.exit_status:
                    echo(f"{daemon.id} exited with status {daemon.exit_status}; restarting it", err=True)
                    daemon.start()
            if not summary and (summary := _summary(machine, cluster, client)):
                echo(summary)
            time.sleep(RESTART_DELAY_S if summary else POLL_S)
    except KeyboardInterrupt:
        echo("stopping")
    finally:
        stop_cluster(cluster, [daemon.id for daemon in daemons])


def _summary(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> str:
    """Describe the cluster once this machine serves the app, and return "" until then. Creates the first token."""
    token, worker = machine.directory / TOKEN_NAME, worker_settings(cluster.config, machine.worker_id)
    try:
        connected = {view.node.id for view in client.nodes.list().nodes if view.connected and view.metrics.health}
        instance, status = client.tasks.catalog().instances.get(worker.id), client.status()
        if worker.id not in connected or not (instance and instance.is_alive) or status.shards_unavailable:
            return ""
        if not token.exists():
            name = f"serve-{secrets.token_hex(4)}"
            write_durably(token, client.tokens.create(name, ttl_s=TOKEN_DAYS * DAY_S).encode())
    except CoordinatorError:
        return ""
    scheme = "https" if worker.gateway_tls else "http"
    return join_lines(
        f"Serving {worker.app} from {machine.directory}.",
        "  copies   ONE: if this disk is lost, so is the data; take backups, or add machines",
        f"  gateway  {scheme}://{instance.gateway_address}/v1/tasks (CA: {cluster.certificates / 'authority.crt'})",
        f"  token    in {token}, valid for {TOKEN_DAYS} days from the first start",
        f"  manage   export CLUSTER_CONFIG={shlex.quote(str(machine.config_path))}; clusterctl status",
    )
