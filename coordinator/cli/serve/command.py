"""clusterctl serve: run a durable master and workers on this machine."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from coordinator.api import records
from coordinator.cli.dev import stop_cluster, stop_signals
from coordinator.cli.removal import first_token_prefix
from coordinator.cli.serve.release import settle_release
from coordinator.cli.serve.roster import WORKERS_MAX
from coordinator.cli.serve.setup import detected_move, prepare, was_removed
from coordinator.cli.serve.workers import CAN_SHARE_SOCKETS, FurtherWorkers, awaits_upgrade, staying_worker_ids
from coordinator.cli.status import survival_text
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import LOOPBACK, join_address, split_address
from coordinator.common.config.env_file import read_env_file
from coordinator.common.config.loader import load, with_masters, worker_settings
from coordinator.common.console.options import pick_variables
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Session, pass_session
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.model.options import DAY_S
from coordinator.common.rpc.locator import state_directory
from coordinator.common.runtime.files import write_durably
from coordinator.dev.apparmor import prepare_sandbox
from coordinator.dev.errors import LocalError
from coordinator.dev.machine import ENV_NAME, Machine, MachineCluster, load_config, save_config
from coordinator.dev.quickstart import READY_TIMEOUT_S
from coordinator.dev.service import Service, has_systemd
from coordinator.features.quotas.policy import describe_user_budget
from coordinator.features.tasks.balancing.pool import SERVING

POLL_S = 0.5
RESTART_DELAY_S = 2.0
UNREACHABLE_AFTER_S = 15.0
"""How long the master may take to start, before its silence is blamed on the network."""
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
@click.option("--host", help="This machine's name or IP address. Remembered. By default, that of its default route.")
@click.option(
    "--workers",
    "worker_count",
    type=click.IntRange(0, WORKERS_MAX),
    metavar="N",
    help="Workers on this machine, behind one gateway port. Remembered. The default, 0, follows the usable cores.",
)
@click.option("--join", metavar="HOST:PORT,...", help="Add this machine to the cluster at this HTTP address.")
@click.option(
    "--token",
    default="",
    envvar="CLUSTER_JOIN_TOKEN",
    show_envvar=True,
    help="With --join: a token from `clusterctl nodes tokens create --role master`.",
)
@click.option(
    "--env",
    "variable_names",
    multiple=True,
    metavar="NAME",
    help="Save this variable of the shell in DIR/worker.env, where the service finds it. Repeatable.",
)
@click.option("--install", is_flag=True, help="Install and start it as the systemd service `fleet`, then exit.")
@pass_session
def serve(
    session: Session,
    app: str | None,
    directory: Path | None,
    host: str | None,
    worker_count: int | None,
    join: str | None,
    token: str,
    variable_names: tuple[str, ...],
    install: bool,
) -> None:
    """Run a durable cluster on this machine: one master, and a worker for about every four cores.

    Every write is on disk before it is acknowledged, but one machine has only one copy. All connections use TLS, and
    HTTP callers need the token in DIR/token. A daemon that crashes is restarted. The variables in DIR/worker.env
    override those of the shell. The first start deploys the current directory; after that, use `clusterctl deploy`.

    With --join, this machine becomes part of a running cluster. Three machines survive the failure of one, and five
    of two. A reinstalled machine joins in the same way, and replaces its former self. Only the first start needs
    these options. See tools/docs/deploy/serve.md.

    \b
    Examples:
      clusterctl serve --app my_agent:app
      clusterctl serve --install --env OPENAI_API_KEY
      clusterctl serve --join 10.0.0.1:7201 --token TOKEN --install
    """
    check_extra("server", "a cluster")
    if session.config_path or session.addresses:
        raise click.UsageError("serve keeps its own configuration; use --dir instead of --config or --address")
    if directory is None and os.environ.get("SUDO_USER") and os.geteuid() == 0:
        raise click.UsageError("under sudo, the default directory would be root's; omit sudo, or name one with --dir")
    if token and not join:
        raise click.UsageError("--token requires --join")
    if worker_count and worker_count > 1 and not CAN_SHARE_SOCKETS:
        raise click.UsageError(f"--workers {worker_count} needs Linux or macOS; omit it to run one worker")
    if install and not has_systemd():
        raise LocalError("--install needs systemd; have your service manager run this command without --install")
    shell = dict(os.environ)
    variables = pick_variables(shell, variable_names)
    _stop_on_signals()
    try:
        directory = (directory or state_directory() / "serve").expanduser().absolute()
        if (directory / ENV_NAME).exists():
            # For the app's first import, and for overrides of the configuration.
            os.environ.update(read_env_file(directory / ENV_NAME) | variables)
        machine = prepare(directory, app=app, host=host, join=join, token=token, install=install)
        machine.save_variables(variables)
        if worker_count is not None and worker_count != machine.worker_count:
            machine.worker_count = worker_count
            machine.create()
        if install:
            with _open(machine, shell) as (cluster, client):
                _install(machine, cluster, client)
            return
        while True:
            with _open(machine, shell) as (cluster, client):
                has_moved = _run(machine, cluster, client)
            if not has_moved:
                return
            _stop_on_signals()
            machine = prepare(directory)
    except OSError as error:
        raise LocalError(str(error)) from None


def _stop_on_signals() -> None:
    for number in stop_signals():
        signal.signal(number, signal.default_int_handler)


@contextmanager
def _open(machine: Machine, shell: dict[str, str]) -> Iterator[tuple[MachineCluster, ClusterClient]]:
    """Yield the machine's daemons, which are not started yet, and a client."""
    config = load(machine.config_path)
    with MachineCluster(machine, config) as cluster:
        # Each daemon reads the file itself, so that a variable is gone once its line is.
        master = cluster.process(machine.master_id)
        master.arguments = ("--env-file", str(machine.env_path), "--worker", machine.worker_id)
        master.environment = shell
        worker = cluster.process(machine.worker_id)
        worker.arguments = ("--env-file", str(machine.env_path))
        worker.environment = shell
        addresses = [master.grpc_address for master in config.masters]
        with ClusterClient(addresses, credentials=cluster.credentials(), timeout_s=RESTART_DELAY_S) as client:
            yield cluster, client


def _install(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> None:
    if was_removed(machine, cluster.credentials()):
        raise LocalError(_describe_removal(machine))
    sandbox = prepare_sandbox(machine.directory)
    service = Service()
    service.install(machine, sandbox.prefix)
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    while not (summary := _summary(machine, cluster, client)):
        app_error = _app_error(staying_worker_ids(machine, cluster), client)
        if app_error:
            raise LocalError(
                f"the service is installed, but its worker reports: {app_error}; the service has none of this shell's "
                f"variables, so if the app needs one, put it into {machine.env_path}, or repeat this with --env NAME"
            )
        if time.monotonic() > deadline_s:
            echo(join_lines(*service.recent_log().splitlines()), err=True)
            problem = f"the service is installed, but not serving after {READY_TIMEOUT_S:g} s"
            next_step = _unreachable_advice(machine, client) or f"see `{service.log_command}`"
            raise LocalError(f"{problem}; {next_step}")
        time.sleep(POLL_S)
    advice = [
        f"The service starts at boot. For its log, run `{service.log_command}`.",
        f"It has the variables in {machine.env_path}, and none of this shell's.",
        f"After changing them, run `{service.command('reload')}`. After changing your code, run `clusterctl deploy`.",
    ]
    echo(join_lines(summary, "", *advice))
    if sandbox.problem:
        echo(f"warning: {sandbox.problem}", err=True)


def _describe_removal(machine: Machine) -> str:
    return f"this machine was removed from the cluster; erase {machine.directory}, and then it can join again"


def _unreachable_advice(machine: Machine, client: ClusterClient) -> str:
    """Say what to do if the leader cannot reach this machine's master. Return "" if it can, or that is not known."""
    try:
        masters = client.status().masters
    except CoordinatorError:
        return ""
    for master in masters:
        if master.id == machine.master_id and master.role == "unreachable":
            host = split_address(master.grpc_address)[0]
            return (
                f"the other machines cannot reach this one at {master.grpc_address}; open ports 7101 to 7501 to them; "
                f"if the address is wrong, run `clusterctl machines remove {host} --drain`, "
                f"erase {machine.directory}, and join again with --host"
            )
    return ""


def _app_error(worker_ids: Sequence[str], client: ClusterClient) -> str:
    """Return why one of these workers cannot start the app, or "" if all can or that is not known yet."""
    try:
        errors = client.status().app_errors
    except CoordinatorError:
        return ""
    failed = [each for each in worker_ids if each in errors]
    if not failed:
        return ""
    if len(failed) < len(worker_ids):
        return f"{errors[failed[0]]} (if the app can run only once on a machine, use --workers 1)"
    return errors[failed[0]]


def _run(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> bool:
    """Run the daemons until a signal, their clean exit, or the machine's removal. Return True for a new address."""
    daemons = [cluster.process(each) for each in (machine.master_id, machine.worker_id)]
    summary = ""
    advice = ""
    started_s = time.monotonic()
    further = FurtherWorkers(machine, cluster, client)
    try:
        further.prepare()
        for daemon in daemons:
            daemon.start()
        while any(daemon.exit_status != 0 for daemon in [*daemons, *further.daemons]):
            further.start()
            for daemon in [*daemons, *further.daemons]:
                if daemon.exit_status:
                    echo(f"{daemon.id} exited with status {daemon.exit_status}; restarting it", err=True)
                    time.sleep(RESTART_DELAY_S)
                    daemon.start()
            if not summary:
                summary = _finish_start(machine, cluster, client)
                if summary:
                    echo(summary)
                elif not advice and time.monotonic() > started_s + UNREACHABLE_AFTER_S:
                    worker_ids = staying_worker_ids(machine, cluster)
                    advice = _unreachable_advice(machine, client) or _app_error(worker_ids, client)
                    if advice:
                        echo(f"error: not serving: {advice}", err=True)
            # The workers that stay can now take the shards. Their app may need a port that a retiring one holds.
            if summary or advice:
                further.retire()
            has_leader = _follow_masters(machine, client)
            if not has_leader and was_removed(machine, cluster.credentials()):
                echo(_describe_removal(machine))
                if Service().is_this_process():
                    Service().disable()
                break
            if _has_new_address(machine):
                return True
            time.sleep(RESTART_DELAY_S if summary else POLL_S)
    except KeyboardInterrupt:
        echo("stopping")
    finally:
        further.release_gateway()
        stop_cluster(cluster)
    return False


def _finish_start(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> str:
    """Create the first token and release. Return what to tell the operator, or "" to be called again."""
    try:
        _create_first_token(machine, client)
        return _summary(machine, cluster, client)
    except (LocalError, OSError) as error:  # The daemons serve without either.
        return (
            f"warning: cannot create the first token or check the release: {error}; the cluster keeps running; "
            "use `clusterctl tokens create` and `clusterctl deploy`"
        )


def _has_new_address(machine: Machine) -> bool:
    """Return whether to restart at another address. A network that is only away for a moment is no reason."""
    try:
        saved = load_config(machine.directory)
    except (CoordinatorError, OSError):  # The operator may be editing the file.
        return False
    return saved is not None and detected_move(machine, saved) not in (None, LOOPBACK)


def _follow_masters(machine: Machine, client: ClusterClient) -> bool:
    """Save the current masters, and return whether this machine's master is one of them and has a leader."""
    try:
        masters = client.masters.list().masters
    except CoordinatorError:
        return False
    with suppress(CoordinatorError, OSError):
        _save_masters(machine, masters)
    return any(each.id == machine.master_id and each.leader_id for each in masters)


def _save_masters(machine: Machine, masters: Sequence[records.Master]) -> None:
    """Keep the masters in cluster.toml current, or a master that lost its disk could bootstrap a second cluster."""
    if saved := load_config(machine.directory):
        current = with_masters(saved, masters, machine.master_id)
        if [each.id for each in current.masters] != [each.id for each in saved.masters]:
            save_config(machine.directory, current)


def _create_first_token(machine: Machine, client: ClusterClient) -> None:
    """Create DIR/token if it is missing and the masters answer.

    Only the process that runs the daemons does this. If `--install` did too, they would race and create two.
    """
    path = machine.directory / TOKEN_NAME
    if path.exists():
        return
    name = first_token_prefix(machine.master_id) + secrets.token_hex(4)
    with suppress(CoordinatorError):
        # Wait for a leader first. A creation that times out may still commit, and its secret would be lost.
        client.tokens.list()
        write_durably(path, client.tokens.create(name, ttl_s=TOKEN_DAYS * DAY_S).encode())


def _summary(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> str:
    """Describe the cluster once this machine serves the app and has its token, and return "" until then."""
    token, worker = machine.directory / TOKEN_NAME, worker_settings(cluster.config, machine.worker_id)
    if not token.exists():
        return ""
    try:
        # A worker is "starting" until the app's startup hooks have run, and they may yet fail.
        views = client.nodes.list().nodes
        connected = {view.node.id for view in views if view.connected and view.metrics.health in SERVING}
        instance, status = client.tasks.catalog().instances.get(worker.id), client.status()
        if any(each.id == machine.master_id and each.role == "unreachable" for each in status.masters):
            return ""
        worker_ids = [worker.id] if awaits_upgrade(status) else staying_worker_ids(machine, cluster)
        if not connected.issuperset(worker_ids) or not (instance and instance.is_alive) or status.shards_unavailable:
            return ""
        user_limits = client.quotas.usage().accounts[0].limits
        table_errors = [each.table_error for each in client.scaling.status().pools if each.table_error]
        release = settle_release(machine, cluster, worker.app)
    except CoordinatorError:
        return ""
    if not release:
        return ""
    scheme, address = "https" if worker.gateway_tls else "http", instance.gateway_address
    if worker.gateway_tls and worker.gateway_bind:  # The certificate does not name this machine.
        address = join_address("localhost", split_address(worker.gateway_bind)[1])
    return join_lines(
        f"Serving {worker.app} from {machine.directory}.",
        f"  release  {release}",
        *([f"  workers  {len(worker_ids)}, behind one gateway port"] if len(worker_ids) > 1 else []),
        f"  survives {survival_text(status)}",
        f"  gateway  {scheme}://{address}/v1/tasks (CA: {cluster.certificates / 'authority.crt'})",
        f"  token    in {token}, valid for {TOKEN_DAYS} days from the first start",
        f"  budget   {describe_user_budget(user_limits)}",
        f"  manage   export CLUSTER_CONFIG={shlex.quote(str(machine.config_path))}; clusterctl status",
        *(f"error: {error}" for error in table_errors),
    )
