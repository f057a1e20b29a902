"""clusterctl env: change or list an app's deployed variables. Each change deploys the current code again."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.apps.deployments.cli.apps import list_apps, read_current
from coordinator.apps.deployments.cli.command import roll_out
from coordinator.apps.deployments.cli.options import (
    RolloutOptions,
    app_option,
    env_file_option,
    pool_option,
    read_variables,
    rollout_options,
)
from coordinator.apps.deployments.cli.plan import plan_current
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, table

COLUMNS = (Column("APP"), Column("NAME"), Column("POOL"))


@click.group(cls=Group)
def env() -> None:
    """Set, unset or list the app's variables, such as API keys."""


@env.command("set")
@click.argument("names", nargs=-1, metavar="[NAME]...")
@env_file_option
@pool_option
@app_option
@rollout_options
@pass_session
def set_variables(
    session: Session, *, names: tuple[str, ...], env_file: Path | None, pool: str, app: str, options: RolloutOptions
) -> None:
    """Give every instance these variables of your shell.

    They are encrypted, and stay through deployments and rollbacks. The deployed code stays, so any directory will do.

    \b
    Examples:
      clusterctl env set OPENAI_API_KEY
      clusterctl env set STRIPE_KEY --pool billing
    """
    values = read_variables(names, env_file)
    if not values:
        raise click.UsageError("there is no variable to set; name one of this shell, or a file of them with --env-file")
    current = read_current(session, app, options)
    roll_out(session, current, plan_current(session, current), options=options, pool=pool, values=values)


@env.command("unset")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@pool_option
@app_option
@rollout_options
@pass_session
def unset_variables(session: Session, *, names: tuple[str, ...], pool: str, app: str, options: RolloutOptions) -> None:
    """Remove deployed variables. A machine's own values then apply again.

    \b
    Examples:
      clusterctl env unset STRIPE_KEY --pool billing
    """
    current = read_current(session, app, options)
    roll_out(session, current, plan_current(session, current), options=options, pool=pool, unset=names)


@env.command("list")
@app_option
@pass_session
def list_variables(session: Session, app: str) -> None:
    """Show the names of the deployed variables, without their values.

    \b
    Examples:
      clusterctl env list
    """
    variables: list[Plain] = []
    rows = []
    for listed in list_apps(session, app):
        for variable in listed.variables:
            variables.append({"app": listed.app, "name": variable.name, "pool": variable.pool})
            rows.append([listed.app, variable.name, variable.pool or "(all)"])
    session.show({"variables": variables}, lambda: table(COLUMNS, rows) if rows else "no variable is deployed")
