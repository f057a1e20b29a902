"""clusterctl deploy: deploy an app to every instance. `releases` and `env` use the same steps."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

import click

from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.cli import proof
from coordinator.apps.deployments.cli.apps import read_current
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.options import (
    RolloutOptions,
    env_file_option,
    env_option,
    pool_option,
    read_variables,
    rollout_options,
)
from coordinator.apps.deployments.cli.paths import show_paths
from coordinator.apps.deployments.cli.plan import (
    Plan,
    change_variables,
    describe_changes,
    describe_lost_variables,
    plan_directory,
)
from coordinator.apps.deployments.cli.progress import watch
from coordinator.apps.deployments.cli.running_llm import find_running_llm
from coordinator.apps.deployments.environment import check_carried_keys
from coordinator.apps.deployments.history import record_changes
from coordinator.common.console.output import echo
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.model.errors import ConfigError, CoordinatorError, DefiniteError

EXIT_WOULD_REFUSE = 5


@click.command(cls=Command)
@click.argument("app", metavar="[MODULE:APP]", default="")
@env_option
@env_file_option
@pool_option
@rollout_options
@pass_session
def deploy(
    session: Session, *, app: str, names: tuple[str, ...], env_file: Path | None, pool: str, options: RolloutOptions
) -> None:
    """Deploy the app to every instance, without an outage.

    Run it in the app's directory, on any machine with an operator's certificate. Name the app if the cluster has
    several. The release has the [llm] table of your configuration, and the directory without what .deployignore lists.
    Dotfiles, logs and what .gitignore lists are left out unless Git tracks them. Libraries belong to each machine.
    See also `clusterctl releases` and `clusterctl env`.

    The command rehearses the unfinished tasks here, and tries the release on one instance of each pool, which calls a
    changed model once. If that fails, nothing changes. Otherwise every instance changes over by itself, also one that
    starts later. It exits with 1 if one cannot. A release that removes a task or a pipeline needs --remove-tasks.

    \b
    Examples:
      clusterctl deploy
      clusterctl deploy --dry-run
      clusterctl deploy my_agent:app --grace 0
    """
    values = read_variables(names, env_file)
    current = read_current(session, app, options)
    plan = plan_directory(session, current, left_out=[env_file] if env_file else [])
    if not plan.deployment.release.llm:
        plan.deployment.release.llm = find_running_llm(session, current.app)
    roll_out(session, current, plan, options=options, pool=pool, values=values)


def roll_out(
    session: Session,
    current: Deployment,
    plan: Plan,
    *,
    options: RolloutOptions,
    pool: str = "",
    values: Mapping[str, str] | None = None,
    unset: Collection[str] = (),
) -> None:
    """Prove a plan, make it current, and watch the instances change over. Raises CoordinatorError.

    It also sets the variables in `values` and removes those in `unset`, for one `pool` or else for the whole app.
    """
    values = values or {}
    if pool and not (values or unset):
        raise click.UsageError("--pool is for variables, and code goes to all pools; add --env or --env-file")
    app = current.app
    deployment = plan.deployment
    if options.is_dry_run and deployment.release.is_removal:
        raise click.UsageError("code on the workers' disks cannot be rehearsed here; omit --dry-run")
    deployment.release.grace_s = options.grace_s
    change_variables(deployment, pool=pool, values=values, unset=unset)
    check_carried_keys(current, deployment, named=values)
    session.say(f"{'checking' if options.is_dry_run else 'deploying'} {app} from {plan.origin}")
    show_paths(session, current, plan)
    for change in describe_changes(current, deployment):
        session.say(f"  {change}")
    lost_variables = describe_lost_variables(session, deployment)
    if lost_variables:
        echo(f"warning: {lost_variables}", err=True)

    if options.is_dry_run:
        is_refused = proof.dry_run(session, current, plan, options)
        raise click.exceptions.Exit(EXIT_WOULD_REFUSE if is_refused else 0)
    calls = session.client(DeployCalls)
    calls.upload(plan.archive, deployment)
    if options.is_forced:
        deployment.release.is_forced = True
        contents = proof.contents_without_proof(session, plan, options)
    else:
        try:
            contents = proof.prove(session, plan, options)
        except CoordinatorError as error:
            reasons = error.problems if isinstance(error, ConfigError) else [str(error)]
            raise ConfigError([*reasons, "nothing was deployed; fix that, or skip these checks with --force"]) from None
    proof.check_removed_tasks(session, current, plan, definitions=contents.definitions, options=options)
    pools = contents.pools
    if pool and values and pool not in pools:
        raise DefiniteError(f"app {app} has no pool {pool!r}; use one of {', '.join(pools)}")
    deployment.release.pools[:] = pools
    oldest_number = min((each.number for each in calls.releases_of(app).releases), default=deployment.release.number)
    record_changes(current, deployment, oldest_number=oldest_number)
    calls.commit(deployment)
    plan.llm_table.remove_from_machine(deployment.release.llm)
    session.say(f"release {deployment.release.number} is current; the instances change over by themselves")
    calls.prune(app)
    watch(session, deployment, timeout_s=options.timeout_s)
