"""clusterctl serve: run a durable master and workers on this machine."""

from __future__ import annotations

import os
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from coordinator.api import records
from coordinator.apps.common.delegation import vacate_for_children
from coordinator.apps.dev.command import stop_cluster, stop_signals
from coordinator.apps.serve import separate_accounts
from coordinator.apps.serve.apparmor import prepare_sandbox
from coordinator.apps.serve.readiness import TOKEN_DAYS, AppFails, NotServing, describe_serving
from coordinator.apps.serve.roster import WORKERS_MAX
from coordinator.apps.serve.service import Service, has_systemd, time_to_stop_s
from coordinator.apps.serve.setup import detected_move, prepare, require_data, was_removed
from coordinator.apps.serve.workers import CAN_SHARE_SOCKETS, FurtherWorkers
from coordinator.cli.removal import first_token_prefix
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import LOOPBACK
from coordinator.common.config.env_file import read_env_file
from coordinator.common.config.loader import load, with_masters, worker_settings
from coordinator.common.console.options import TOKEN_WITHOUT_JOIN, join_token_option, pick_variables
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import RunnableGroup, Session, pass_session
from coordinator.common.model.errors import CoordinatorError, TimedOut
from coordinator.common.model.extras import check_extra
from coordinator.common.model.options import DAY_S
from coordinator.common.rpc.locator import state_directory
from coordinator.common.runtime.files import write_durably
from coordinator.local.errors import LocalError
from coordinator.local.machine import (
    ENV_NAME,
    TOKEN_NAME,
    Machine,
    MachineCluster,
    check_directory_account,
    load_config,
    save_config,
)

POLL_S = 0.5
RESTART_DELAY_S = 2.0
EXPLAIN_AFTER_S = 15.0
"""How long `serve` waits for the machine to become ready before it prints what it is waiting for."""
INSTALL_WAIT_S = 900.0
"""When `serve install` gives up without a verdict, so that a script does not hang. A release may load for 600 s."""


_OPTIONS = (
    click.option(
        "--app", metavar="MODULE:APP", help="The app to run, which may be in the current directory. Remembered."
    ),
    click.option(
        "--dir",
        "directory",
        type=click.Path(file_okay=False, readable=False, path_type=Path),  # A later check says how to repair it.
        help="Directory for configuration, keys and data (default: ~/.local/state/coordinator/serve).",
    ),
    click.option(
        "--host", help="This machine's name or IP address. Remembered. By default, that of its default route."
    ),
    click.option(
        "--workers",
        "worker_count",
        type=click.IntRange(0, WORKERS_MAX),
        metavar="N",
        help="Workers on this machine, behind one gateway port. Remembered. The default, 0, follows the usable cores.",
    ),
    click.option("--join", metavar="HOST:PORT,...", help="Add this machine to the cluster at this HTTP address."),
    join_token_option("a token from `clusterctl nodes tokens create --role master`"),
    click.option(
        "--env",
        "variable_names",
        multiple=True,
        metavar="NAME",
        help="Save this variable of the shell in DIR/worker.env, where the service finds it. Repeatable.",
    ),
)


@dataclass(frozen=True, slots=True)
class _Options:
    """The values of the options that `serve` and `serve install` share."""

    app: str | None
    directory: Path | None
    host: str | None
    worker_count: int | None
    join: str | None
    token: str
    variable_names: tuple[str, ...]


def _machine_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@click.group(cls=RunnableGroup, invoke_without_command=True, subcommand_metavar="[install]")
@_machine_options
@pass_session
def serve(session: Session, /, **values: Any) -> None:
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
      CLUSTER_JOIN_TOKEN=... clusterctl serve --join 10.0.0.1:7201
    """
    if session.config_path or session.addresses:
        raise click.UsageError("serve keeps its own configuration; use --dir instead of --config or --address")
    if click.get_current_context().invoked_subcommand:
        return
    check_extra("server", "a cluster")
    vacate_for_children()
    shell = dict(os.environ)
    try:
        machine = _set_up(_Options(**values), is_installation=False)
        while True:
            with _open(machine, shell) as (cluster, client):
                has_moved = _run(machine, cluster, client)
            if not has_moved:
                return
            _stop_on_signals()
            machine = prepare(machine.directory)
    except OSError as error:
        raise LocalError(str(error)) from None


@serve.command()
@_machine_options
@click.option("--separate-accounts", "is_separate", is_flag=True, help="Give each daemon its own account and service.")
@click.option(
    "--bundle",
    type=click.Path(file_okay=False, path_type=Path),
    help="With --separate-accounts: this machine's directory from `clusterctl init machines`.",
)
@click.option("--id", "worker_id", help="With --separate-accounts and --join: the id of the worker to add.")
def install(*, is_separate: bool, bundle: Path | None, worker_id: str | None, **values: Any) -> None:
    """Install this machine as a systemd service, and start it.

    The service `fleet` runs `clusterctl serve` under your account. It uses this Python environment, so to upgrade,
    repeat the command from a new one. The command waits until the machine serves. It exits with 1 if the app or a
    daemon fails, and with 4 if the service is still starting after 15 minutes.

    With --separate-accounts, which needs root, the services are `fleet-master` and `fleet-worker`. Their keys and
    settings come from --bundle, or --join adds a worker with a worker's token. Running ones are not restarted.
    See tools/docs/deploy/machines.md.

    \b
    Examples:
      clusterctl serve install --env OPENAI_API_KEY
      CLUSTER_JOIN_TOKEN=... clusterctl serve install --join 10.0.0.1:7201
      clusterctl serve install --separate-accounts --bundle 10.0.0.1
    """
    check_extra("server", "a cluster")
    if (bundle or worker_id) and not is_separate:
        raise click.UsageError("--bundle and --id require --separate-accounts")
    if not has_systemd():
        raise LocalError("this machine has no systemd; have your service manager run `clusterctl serve`")
    options = _Options(**values)
    try:
        if is_separate:
            _install_separately(options, bundle, worker_id)
            return
        machine = _set_up(options, is_installation=True)
        with _open(machine, dict(os.environ)) as (cluster, client):
            _install(machine, cluster, client)
    except OSError as error:
        raise LocalError(str(error)) from None


def _install_separately(options: _Options, bundle: Path | None, worker_id: str | None) -> None:
    if options.app or options.directory or options.host or options.worker_count:
        advice = "give the app and the hosts to `clusterctl init machines`, and its result to --bundle"
        raise click.UsageError(f"--separate-accounts takes no --app, --dir, --host or --workers; {advice}")
    joining = None
    if options.join and options.token and worker_id and not bundle:
        joining = separate_accounts.JoiningWorker(worker_id, options.join, options.token)
    elif options.join or worker_id:
        raise click.UsageError("use either --bundle, or --join with --id and a join token")
    variables = pick_variables(dict(os.environ), options.variable_names)
    separate_accounts.install(bundle=bundle, joining=joining, variables=variables)


def _set_up(options: _Options, *, is_installation: bool) -> Machine:
    """Check the options, and apply them to the machine's directory."""
    worker_count = options.worker_count
    if options.directory is None and os.environ.get("SUDO_USER") and os.geteuid() == 0:
        raise click.UsageError("under sudo, the default directory would be root's; omit sudo, or name one with --dir")
    if options.token and not options.join:
        raise click.UsageError(TOKEN_WITHOUT_JOIN)
    if worker_count and worker_count > 1 and not CAN_SHARE_SOCKETS:
        raise click.UsageError(f"--workers {worker_count} needs Linux or macOS; omit it to run one worker")
    variables = pick_variables(dict(os.environ), options.variable_names)
    _stop_on_signals()
    directory = (options.directory or state_directory() / "serve").expanduser().absolute()
    check_directory_account(directory)
    if (directory / ENV_NAME).exists():
        # For the app's first import, and for overrides of the configuration.
        os.environ.update(read_env_file(directory / ENV_NAME) | variables)
    machine = prepare(
        directory, app=options.app, host=options.host, join=options.join, token=options.token, install=is_installation
    )
    machine.save_variables(variables)
    if worker_count is not None and worker_count != machine.worker_count:
        machine.worker_count = worker_count
        machine.create()
    return machine


def _stop_on_signals() -> None:
    for number in stop_signals():
        signal.signal(number, signal.default_int_handler)


@contextmanager
def _open(machine: Machine, shell: dict[str, str]) -> Iterator[tuple[MachineCluster, ClusterClient]]:
    """Yield the machine's daemons, which are not started yet, and a client."""
    config = load(machine.config_path)
    with MachineCluster(machine, config) as cluster:
        require_data(machine, cluster)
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
    stop_timeout_s = time_to_stop_s(worker_settings(cluster.config, machine.worker_id))
    service.install(machine, stop_timeout_s=stop_timeout_s, prefix=sandbox.prefix)
    summary = _wait_for_service(service, machine, cluster, client)
    advice = [
        f"The service starts at boot. For its log, run `{service.log_command}`.",
        f"It has the variables in {machine.env_path}, and none of this shell's.",
        f"After changing them, run `{service.command('reload')}`. After changing your code, run `clusterctl deploy`.",
    ]
    echo(join_lines(summary, "", *advice))
    for problem in filter(None, [sandbox.problem, service.shutdown_problem(stop_timeout_s)]):
        echo(f"warning: {problem}", err=True)


def _wait_for_service(service: Service, machine: Machine, cluster: MachineCluster, client: ClusterClient) -> str:
    """Return the summary once the service serves. It has failed if a process exits, but not because it is slow."""
    started_s = time.monotonic()
    earlier_processes: set[int] = set()
    explanation = ""
    while True:
        try:
            return describe_serving(machine, cluster, client)
        except AppFails as error:
            raise LocalError(
                f"the service is installed, but its worker reports: {error}; the service has none of this shell's "
                f"variables, so if the app needs one, put it into {machine.env_path}, or repeat this with --env NAME"
            ) from None
        except NotServing as error:
            reason = str(error)

        processes = service.processes(machine)
        if not processes or earlier_processes - processes:
            echo(join_lines(*service.recent_log().splitlines()), err=True)
            problem = "the service is installed, but one of its processes has exited"
            raise LocalError(f"{problem}; it keeps trying, so follow `{service.log_command}`")
        earlier_processes = processes

        waited_s = time.monotonic() - started_s
        if waited_s > INSTALL_WAIT_S:
            raise TimedOut(f"the service is installed, and still starting after {INSTALL_WAIT_S:g} s: {reason}")
        if waited_s > EXPLAIN_AFTER_S and reason != explanation:
            explanation = reason
            echo(f"not serving yet: {reason}", err=True)
        time.sleep(POLL_S)


def _describe_removal(machine: Machine) -> str:
    return f"this machine was removed from the cluster; erase {machine.directory}, and then it can join again"


def _run(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> bool:
    """Run the daemons until a signal, their clean exit, the machine's removal, or a change of its address.

    Return True only if the address has changed, in which case the caller restarts them.
    """
    daemons = [cluster.process(each) for each in (machine.master_id, machine.worker_id)]
    summary = ""
    explanation = ""
    is_app_failing = False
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
                    require_data(machine, cluster)
                    daemon.start()
            if not summary:
                try:
                    summary = _finish_start(machine, cluster, client)
                    echo(summary)
                except NotServing as reason:
                    if str(reason) != explanation and time.monotonic() > started_s + EXPLAIN_AFTER_S:
                        explanation = str(reason)
                        is_app_failing = is_app_failing or isinstance(reason, AppFails)
                        heading = "error: not serving" if isinstance(reason, AppFails) else "not serving yet"
                        echo(f"{heading}: {reason}", err=True)
            # The workers that stay can now take the shards. Their app may need a port that a retiring one holds.
            if summary or is_app_failing:
                further.retire()
            has_leader = _follow_masters(machine, client)
            if has_leader:
                with suppress(OSError):  # A full disk is no reason to stop the daemons.
                    machine.mark_initialized()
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
    """Create the first token and release. Return what to tell the operator. Raises NotServing."""
    try:
        _create_first_token(machine, client)
        return describe_serving(machine, cluster, client)
    except (LocalError, OSError) as error:  # The daemons serve without either.
        return (
            f"warning: cannot create the first token or check the release: {error}; the cluster keeps running; "
            "use `clusterctl tokens create` and `clusterctl deploy`"
        )


def _has_new_address(machine: Machine) -> bool:
    """Return whether the machine's detected address has changed, so that the daemons must restart.

    A change to the loopback address does not count, because the network may only be down for a moment.
    """
    try:
        saved = load_config(machine.directory)
    except CoordinatorError, OSError:  # The operator may be editing the file.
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

    Only the process that runs the daemons does this. If `serve install` did too, they would race and create two.
    """
    path = machine.directory / TOKEN_NAME
    if path.exists():
        return
    name = first_token_prefix(machine.master_id) + secrets.token_hex(4)
    with suppress(CoordinatorError):
        # Wait for a leader first. A creation that times out may still commit, and its secret would be lost.
        client.tokens.list()
        write_durably(path, client.tokens.create(name, ttl_s=TOKEN_DAYS * DAY_S).encode())
