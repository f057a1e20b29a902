"""clusterctl deploy: deploy an app to every instance, roll it back, or list its releases."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

import click

from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.cli.deploy import proof
from coordinator.cli.deploy.calls import DeployCalls
from coordinator.cli.deploy.paths import show_paths
from coordinator.cli.deploy.plan import (
    change_variables,
    describe_changes,
    describe_lost_variables,
    plan_copy,
    plan_directory,
    plan_removal,
)
from coordinator.cli.deploy.progress import releases_text, watch
from coordinator.common.config.env_file import read_env_file
from coordinator.common.console.options import pick_variables
from coordinator.common.console.output import echo, join_sections
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.model.errors import ConfigError, CoordinatorError, DefiniteError, Forbidden
from coordinator.common.model.options import DAY_S
from coordinator.features.deployments.archive import find_import_root
from coordinator.features.deployments.client import GRACE_S, RELOAD_TIMEOUT_S, DeploymentsClient
from coordinator.features.deployments.environment import check_carried_keys
from coordinator.features.deployments.history import rollback_target
from coordinator.features.deployments.rehearsal.account import find_account
from coordinator.features.deployments.rehearsal.rehearse import TASKS_DEFAULT

EXIT_WOULD_REFUSE = 5


@click.command(cls=Command)
@click.argument("app", metavar="[MODULE:APP]", default="")
@click.option("--list", "lists", is_flag=True, help="Only show the releases, and which instances run them.")
@click.option("--rollback", is_flag=True, help="Deploy the previous code instead of this directory.")
@click.option("--release", metavar="NUMBER", default="", help='Deploy this release again, or the "current" one.')
@click.option("--remove", is_flag=True, help="Run the app from each worker's own disk again, as for images.")
@click.option(
    "--env", "names", multiple=True, metavar="NAME", help="Give the app this variable of the shell. Repeatable."
)
@click.option(
    "--env-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Give the app the variables in this file of NAME=value lines.",
)
@click.option("--unset", multiple=True, metavar="NAME", help="Remove a deployed variable. Repeatable.")
@click.option("--pool", default="", help="Set or remove those variables only for this pool.")
@click.option("--dry-run", is_flag=True, help="Only rehearse. Exits with 5 if that would stop a deployment.")
@click.option("--force", is_flag=True, help="Skip the rehearsal and the trial, even if that pauses tasks.")
@click.option(
    "--tasks",
    "tasks_max",
    type=click.IntRange(min=1),
    default=TASKS_DEFAULT,
    show_default=True,
    help="Rehearse at most this many.",
)
@click.option("--skip-hooks", "skips_hooks", is_flag=True, help="Rehearse without the app's startup hooks.")
@click.option("--rehearse-as", metavar="ACCOUNT", default="", help="For root: import the app here as this account.")
@click.option("--for-worker", default="", hidden=True)  # Set by `systemctl reload`, which knows only its worker's id.
@click.option(
    "--grace",
    "grace_s",
    type=click.FloatRange(0, DAY_S),
    default=GRACE_S,
    show_default=True,
    metavar="SECONDS",
    help="How long running tasks may go on with the old code. With 0, they change after their current step.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(1, DAY_S),
    default=RELOAD_TIMEOUT_S,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for an instance to start the release.",
)
@pass_session
def deploy(
    session: Session,
    *,
    app: str,
    lists: bool,
    rollback: bool,
    release: str,
    remove: bool,
    names: tuple[str, ...],
    env_file: Path | None,
    unset: tuple[str, ...],
    pool: str,
    dry_run: bool,
    force: bool,
    tasks_max: int,
    skips_hooks: bool,
    rehearse_as: str,
    for_worker: str,
    grace_s: float,
    wait_s: float,
) -> None:
    """Deploy the app to every instance, without an outage.

    Run it in the app's directory, on any machine with an operator's certificate. Name the app if the cluster has
    several. The release has the files that .gitignore and .deployignore do not exclude, and the [llm] table of your
    configuration. Variables are encrypted, and stay until you change them. Libraries belong to each machine.

    The command rehearses the unfinished tasks here, and tries the release on one instance of each pool. If that fails,
    nothing changes. Otherwise every instance changes over by itself, also one that starts later. It exits with 1 if one
    cannot.

    \b
    Examples:
      clusterctl deploy
      clusterctl deploy --dry-run
      clusterctl deploy --release current --env OPENAI_API_KEY
      clusterctl deploy --rollback
      clusterctl deploy --list
    """
    values = (read_env_file(env_file) if env_file else {}) | pick_variables(os.environ, names)
    _allow_one({"--list": lists, "--rollback": rollback, "--release": release, "--remove": remove})
    _allow_one({"--dry-run": dry_run, "--force": force})
    _allow_one({"--dry-run": dry_run, "--remove": remove})
    _allow_one({"--list": lists, "a change of variables": values or unset})
    if pool and not (values or unset):
        raise click.UsageError("--pool is for variables, and code goes to all pools; add --env, --env-file or --unset")
    if lists:
        _list_releases(session, app)
        return

    account = find_account(rehearse_as) if rehearse_as else None
    if for_worker:
        app = _app_of_worker(session, for_worker)
    app = _choose_app(session, app, may_be_new=force or dry_run)
    current = _read_current(session, app, is_dry_run=dry_run)
    if for_worker and current.release.archive_hash and not find_import_root(Path.cwd(), app):
        release = "current"  # Its machine has no code of its own, but it has libraries and variables.
    if remove:
        plan = plan_removal(current)
    elif rollback or release:
        plan = plan_copy(session, current, _find_release(session, app, None if rollback else release))
    else:
        plan = plan_directory(session, current, left_out=[env_file] if env_file else [])
    deployment = plan.deployment
    deployment.release.grace_s = grace_s
    change_variables(deployment, pool=pool, values=values, unset=unset)
    check_carried_keys(current, deployment, named=values)
    session.say(f"{'checking' if dry_run else 'deploying'} {app} from {plan.origin}")
    show_paths(session, current, plan)
    for change in describe_changes(current, deployment):
        session.say(f"  {change}")
    lost_variables = describe_lost_variables(session, deployment)
    if lost_variables:
        echo(f"warning: {lost_variables}", err=True)

    options = proof.ProofOptions(tasks_max=tasks_max, runs_hooks=not skips_hooks, account=account, timeout_s=wait_s)
    if dry_run:
        is_refused = proof.dry_run(session, plan, options)
        raise click.exceptions.Exit(EXIT_WOULD_REFUSE if is_refused else 0)
    calls = session.client(DeployCalls)
    calls.upload(plan.archive, deployment)
    if force:
        deployment.release.is_forced = True
        pools = proof.pools_without_proof(session, plan, options)
    else:
        try:
            pools = proof.prove(session, plan, options)
        except CoordinatorError as error:
            reasons = error.problems if isinstance(error, ConfigError) else [str(error)]
            raise ConfigError([*reasons, "nothing was deployed; fix that, or skip these checks with --force"]) from None
    if pool and values and pool not in pools:
        raise DefiniteError(f"app {app} has no pool {pool!r}; use one of {', '.join(pools)}")
    deployment.release.pools[:] = pools
    calls.commit(deployment)
    session.say(f"release {deployment.release.number} is current; the instances change over by themselves")
    calls.prune(app)
    watch(session, deployment, timeout_s=wait_s)


def _allow_one(values_by_option: Mapping[str, object]) -> None:
    given = [option for option, value in values_by_option.items() if value]
    if len(given) > 1:
        raise click.UsageError(f"{given[0]} and {given[1]} do not go together; use one")


def _list_releases(session: Session, app: str) -> None:
    if app:
        _choose_app(session, app, may_be_new=False)
    apps = [each for each in session.client(DeploymentsClient).list() if app in ("", each.app)]
    session.show(
        {"apps": [to_plain(each) for each in apps]},
        lambda: join_sections(*map(releases_text, apps)) or "no worker has an app",
    )


def _app_of_worker(session: Session, worker_id: str) -> str:
    for listed in session.client(DeployCalls).apps():
        if any(instance.id == worker_id for instance in listed.instances):
            return listed.app
    raise DefiniteError(f"worker {worker_id} runs no app, or has not joined yet; see `clusterctl deploy --list`")


def _choose_app(session: Session, named: str, *, may_be_new: bool) -> str:
    if named and not re.fullmatch(r"\w[\w.-]*:[\w.]+", named):
        raise click.UsageError(f"invalid app {named!r}; use MODULE:APP, such as my_agent:app, in the app's directory")
    apps = session.client(DeployCalls).apps()
    known = [each.app for each in apps]
    if named:
        if known and named not in known and not may_be_new:
            raise DefiniteError(f"no worker runs {named}; use {' or '.join(known)}, or add --force for a new app")
        return named
    # An app that was renamed keeps its history.
    candidates = [each.app for each in apps if each.instances] or known
    if len(candidates) != 1:
        found = f"the cluster has {' and '.join(candidates)}" if candidates else "no worker has an app"
        raise DefiniteError(f"{found}; name the one to deploy, as in `clusterctl deploy my_agent:app`")
    return candidates[0]


def _read_current(session: Session, app: str, *, is_dry_run: bool) -> Deployment:
    calls = session.client(DeployCalls)
    try:
        return calls.current(app)
    except Forbidden:
        if not is_dry_run:
            raise
    if calls.releases_of(app).releases:
        echo("warning: only an operator's rehearsal gets the deployed variables and [llm] settings", err=True)
    return Deployment(app=app)


def _find_release(session: Session, app: str, wanted: str | None) -> Release:
    """Return the release that --release names, or for None the target of a rollback."""
    history = list(reversed(session.client(DeployCalls).releases_of(app).releases))
    if not history:
        raise DefiniteError(f"{app} has no release yet; run `clusterctl deploy` in its directory")
    if wanted == "current":
        return history[-1]
    if wanted:
        found = next((each for each in history if str(each.number) == wanted), None)
        problem = f"{app} has no release {wanted!r}"
    else:
        found = rollback_target(history)
        problem = f"{app} has no earlier code to return to, and variables are never rolled back"
    if found is None:
        advice = "choose from `clusterctl deploy --list`, with --release NUMBER"
        if len(history) == 1:
            advice = "it has only one release, so run `clusterctl deploy` in a directory with the code that you want"
        raise DefiniteError(f"{problem}; {advice}")
    return found
