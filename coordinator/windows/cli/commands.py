"""clusterctl windows: manage Windows services."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from coordinator.common.console.options import join_token_option
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.windows.model import ACCOUNTS, LOG_NAME, needs_password, service_name

if os.name == "nt":
    from coordinator.windows import counters, installation, manager

SETTLE_S = 3.0
"""How long `start` watches for an early failure, such as a port in use."""
OPTION_ROLES = {
    "join": ("worker",),
    "app": ("worker",),
    "pool": ("worker",),
    "stateless": ("worker",),
    "app_directory": ("worker", "master"),
    "account": ("worker", "master", "counters"),
    "policy": ("system-broker", "hardware-broker"),
}
"""The options of `install` that apply only to some roles."""

id_argument = click.argument("service_id", metavar="ID")


@click.group(cls=Group)
def windows() -> None:
    """Install and control Windows services on this machine."""


@contextmanager
def _on_windows(installed_id: str | None = None) -> Iterator[None]:
    """Require Windows and, if given, an installed service. Report system errors in one line."""
    if os.name != "nt":
        raise InvalidRequest("`clusterctl windows` needs Windows; on Linux, run the daemons with systemd")
    try:
        if installed_id is not None and installed_id not in manager.states():
            raise InvalidRequest(f"there is no service with id {installed_id!r}; see `clusterctl windows list`")
        yield
    except OSError as error:
        advice = "; run this as an administrator" if isinstance(error, PermissionError) else ""
        raise CoordinatorError(f"{error}{advice}") from None


@windows.command()
@click.argument("role", type=click.Choice(list(ACCOUNTS)), metavar="ROLE")
@click.option("--id", "service_id", help="Id of the master or worker. Other roles use the role's name.")
@click.option("--join", metavar="HOST:PORT,...", help="Worker: HTTP address of a master, instead of a configuration.")
@join_token_option()
@click.option("--app", metavar="MODULE:APP", help="Worker: run this application's tasks.")
@click.option("--pool", multiple=True, metavar="NAME", help="Worker: serve only this pool. Repeatable.")
@click.option("--stateless", is_flag=True, help="Worker: take no shards or cron jobs.")
@click.option(
    "--app-directory",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Where to import the application from, unless it is installed. The service is granted read access.",
)
@click.option("--policy", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Broker: its allow-list.")
@click.option("--env", multiple=True, metavar="NAME", help="Copy this variable from your environment. Repeatable.")
@click.option("--account", default="", help="Run as this account. Prompts for its password if it has one.")
@click.option("--start", "starts", is_flag=True, help="Also start the service.")
@pass_session
def install(
    session: Session,
    role: str,
    service_id: str | None,
    join: str | None,
    token: str,
    app: str | None,
    pool: tuple[str, ...],
    stateless: bool,
    app_directory: Path | None,
    policy: Path | None,
    env: tuple[str, ...],
    account: str,
    starts: bool,
) -> None:
    """Install a service that starts at boot and restarts after a failure.

    ROLE is master, worker, system-broker, hardware-broker or counters.

    \b
    Examples:
      clusterctl windows install master --id m1 --start
      clusterctl windows install worker --id w1 --join 10.0.0.1:7201 --token TOKEN --start
    """
    _check_options(click.get_current_context().params)
    service_id = service_id or role
    with _on_windows():
        manager.check_access()
        if service_id.lower() in map(str.lower, manager.states()):
            raise InvalidRequest(f"{service_id} is already installed; run `clusterctl windows uninstall {service_id}`")
        definition = installation.new_service(role, service_id, account, {name: os.environ[name] for name in env})
        if policy:
            definition = installation.for_broker(definition, policy)
        elif join:
            definition = installation.for_joining_worker(definition, join, token)
        else:
            define = {
                "master": installation.for_master,
                "worker": installation.for_worker,
                "counters": installation.for_counters,
            }
            definition = define[role](definition, (session.find_config(offline=True) or Path("cluster.toml")).resolve())
        if app_directory:
            definition = installation.with_app_directory(definition, app_directory)
        definition.arguments.extend(f"--pool={name}" for name in pool)
        if app:
            definition.arguments.append(f"--app={app}")
        if stateless:
            definition.arguments.append("--stateless")
        has_password = needs_password(definition.account)
        manager.install(
            definition, password=click.prompt("Password", hide_input=True, err=True) if has_password else None
        )
        session.say(
            f"Installed {service_name(service_id)} as {definition.account}, with files in {definition.directory}."
        )
        _show(session, service_id, _start(service_id) if starts else "stopped")


def _check_options(options: dict[str, Any]) -> None:
    role = options["role"]
    for name, roles in OPTION_ROLES.items():
        if options[name] and role not in roles:
            raise click.UsageError(f"--{name.replace('_', '-')} does not apply to the role {role}")
    if (role in ("master", "worker")) != bool(options["service_id"]):
        raise click.UsageError("--id is required for masters and workers, and does not apply to other roles")
    if role in OPTION_ROLES["policy"] and not options["policy"]:
        raise click.UsageError("a broker needs --policy")
    for name in options["env"]:
        if name not in os.environ:  # Omit the value of NAME=VALUE, which may be a secret.
            raise click.UsageError(f"--env {name.partition('=')[0]}: set the variable first, and pass only its name")


def _start(service_id: str) -> str:
    manager.start(service_id)
    manager.wait_while(service_id, ("starting",), manager.TRANSITION_TIMEOUT_S)
    if manager.wait_while(service_id, ("running",), SETTLE_S) != "running":
        raise CoordinatorError(
            f"{service_id} failed to start; see {Path(manager.read(service_id).directory, LOG_NAME)}"
        )
    return "running"


def _show(session: Session, service_id: str, state: str) -> None:
    session.show({"id": service_id, "state": state}, lambda: f"Service {service_id} is {state}.")


@windows.command()
@id_argument
@pass_session
def start(session: Session, service_id: str) -> None:
    """Start a service.

    \b
    Examples:
      clusterctl windows start w1
    """
    with _on_windows(service_id):
        _show(session, service_id, _start(service_id))


@windows.command()
@id_argument
@pass_session
def stop(session: Session, service_id: str) -> None:
    """Stop a service after it has handed off its shards or leadership.

    \b
    Examples:
      clusterctl windows stop w1
    """
    with _on_windows(service_id):
        manager.stop(service_id)
    _show(session, service_id, "stopped")


@windows.command()
@id_argument
@pass_session
def reload(session: Session, service_id: str) -> None:
    """Reload the certificates, tokens and log level of a master or worker.

    \b
    Examples:
      clusterctl windows reload m1
    """
    with _on_windows(service_id):
        manager.reload(service_id)
    _show(session, service_id, "reloading")


@windows.command()
@id_argument
@pass_session
def uninstall(session: Session, service_id: str) -> None:
    """Stop and remove a service. Its data, keys and log remain.

    \b
    Examples:
      clusterctl windows uninstall w1
    """
    with _on_windows(service_id):
        manager.uninstall(service_id)
        if service_id == "counters":
            counters.run_script("Unregister")
    _show(session, service_id, "uninstalled")


@windows.command("list")
@pass_session
def list_services(session: Session) -> None:
    """List the services and their states.

    \b
    Examples:
      clusterctl windows list
    """
    with _on_windows():
        rows = [[name, state] for name, state in sorted(manager.states().items())]
    session.show(
        {"services": [{"id": name, "state": state} for name, state in rows]},
        lambda: (
            table((Column("ID"), Column("STATE")), rows) if rows else "No services. See `clusterctl windows install`."
        ),
    )
