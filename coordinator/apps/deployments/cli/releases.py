"""clusterctl releases: list an app's releases, return to one, load the current one again, or remove it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.apps.deployments.cli.apps import app_of_worker, list_apps, read_current
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.command import roll_out
from coordinator.apps.deployments.cli.options import (
    RolloutOptions,
    app_option,
    env_file_option,
    env_option,
    pool_option,
    read_variables,
    rollout_options,
)
from coordinator.apps.deployments.cli.plan import label_of, plan_copy, plan_current, plan_removal
from coordinator.apps.deployments.cli.progress import releases_text
from coordinator.apps.deployments.history import rollback_target, variables_changed_after
from coordinator.common.console.output import echo, join_sections
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.model.errors import DefiniteError


@click.group(cls=Group)
def releases() -> None:
    """List, roll back, reload or remove the app's releases."""


@releases.command("list")
@app_option
@pass_session
def list_releases(session: Session, app: str) -> None:
    """Show the releases, and which instances run them.

    \b
    Examples:
      clusterctl releases list
    """
    apps = list_apps(session, app)
    session.show(
        {"apps": [to_plain(each) for each in apps]},
        lambda: join_sections(*map(releases_text, apps)) or "no worker has an app",
    )


@releases.command()
@click.argument("number", type=click.IntRange(min=1), required=False)
@app_option
@env_option
@env_file_option
@pool_option
@rollout_options
@pass_session
def rollback(
    session: Session,
    *,
    number: int | None,
    app: str,
    names: tuple[str, ...],
    env_file: Path | None,
    pool: str,
    options: RolloutOptions,
) -> None:
    """Deploy the previous files and [llm] again, or those of release NUMBER.

    Variables are never rolled back, because an earlier key may have been revoked. If the last change was only to
    variables, the command needs a NUMBER.

    \b
    Examples:
      clusterctl releases rollback
      clusterctl releases rollback 7 --grace 0
    """
    values = read_variables(names, env_file)
    current = read_current(session, app, options)
    history = list(reversed(session.client(DeployCalls).releases_of(current.app).releases))
    app_flag = f" --app {app}" if app else ""
    target = choose_target(current, history, number, app_flag=app_flag)
    plan = plan_copy(session, current, target)
    plan.calls_models = False  # The way back must not depend on a provider.
    staying = [
        label_of(each)
        for each in variables_changed_after(current.release, target.number)
        if each.name not in values or each.pool != pool
    ]
    if staying:
        problem = f"these variables have changed since release {target.number}, and are not rolled back"
        echo(f"warning: {problem}: {', '.join(staying)}; change them with `clusterctl env set{app_flag}`", err=True)
    roll_out(session, current, plan, options=options, pool=pool, values=values)


@releases.command()
@app_option
@click.option("--for-worker", default="", hidden=True)  # Set by `systemctl reload`, which knows only its worker's id.
@rollout_options
@pass_session
def reload(session: Session, *, app: str, for_worker: str, options: RolloutOptions) -> None:
    """Load the current release again, with each machine's libraries and worker.env.

    The deployed files, [llm] and variables stay, whatever this directory holds. `systemctl reload` runs this.

    \b
    Examples:
      clusterctl releases reload
    """
    if for_worker:
        app = app_of_worker(session, for_worker)
    current = read_current(session, app, options)
    plan = plan_current(session, current)
    plan.first_worker_id = for_worker
    roll_out(session, current, plan, options=options)


@releases.command()
@app_option
@rollout_options
@pass_session
def remove(session: Session, *, app: str, options: RolloutOptions) -> None:
    """Run the app from each worker's own disk again, as for images.

    The history stays, and so do the deployed variables and [llm].

    \b
    Examples:
      clusterctl releases remove
    """
    current = read_current(session, app, options)
    roll_out(session, current, plan_removal(current), options=options)


def choose_target(
    current: Deployment, history: Sequence[Release], number: int | None, *, app_flag: str = ""
) -> Release:
    """Return the release with a number, or else the previous code. Raises DefiniteError.

    `history` is oldest first. `app_flag` ends the commands that an error advises.
    """
    app = current.app
    deploy = f"clusterctl deploy {app}" if app_flag else "clusterctl deploy"
    if not history:
        raise DefiniteError(f"{app} has no release yet; run `{deploy}` in its directory")
    if number:
        target = next((each for each in history if each.number == number), None)
        problem = f"{app} has no release {number}"
    else:
        target = rollback_target(history)
        _require_changed_content(current, target, app_flag)
        problem = f"{app} has no earlier code to return to"
    if target is None:
        advice = "pass a number from `clusterctl releases list`"
        if len(history) == 1:
            advice = f"it has only one release, so run `{deploy}` in a directory with the code that you want"
        raise DefiniteError(f"{problem}; {advice}")
    return target


def _require_changed_content(current: Deployment, target: Release | None, app_flag: str) -> None:
    """Raise DefiniteError if a rollback would keep the last change, and revert an earlier one instead."""
    changes = variables_changed_after(current.release, current.release.content_since)
    if not changes:
        return
    last = max(changes, key=lambda each: each.release)
    names = [each.name for each in changes if each.release == last.release]
    still_set = [each.name for each in current.variables if each.name in names and each.pool == last.pool]
    flags = f" --pool {last.pool}{app_flag}" if last.pool else app_flag
    problem = f"release {last.release} changed only variables, which a rollback would keep"
    advice = f"to correct them, run `clusterctl env set {' '.join(names)}{flags}`"
    if still_set:
        advice += f" or `clusterctl env unset {' '.join(still_set)}{flags}`"
    if target:
        advice += (
            f"; to return to the earlier code anyway, run `clusterctl releases rollback {target.number}{app_flag}`"
        )
    raise DefiniteError(f"{problem}; {advice}")
