"""Prove a planned release before it becomes current, and find out which pools it has."""

from __future__ import annotations

from contextlib import suppress

from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.rehearsal.dependents import find_dependents
from coordinator.apps.deployments.rehearsal.job import AppOutline
from coordinator.apps.deployments.rehearsal.process import CannotRehearse
from coordinator.apps.deployments.rehearsal.report import report_text, report_to_plain
from coordinator.cli.deploy.options import RolloutOptions
from coordinator.cli.deploy.plan import Plan
from coordinator.cli.deploy.rehearsing import outline_of, rehearse_plan, sample_of_app
from coordinator.cli.deploy.trials import Trials
from coordinator.client import ClusterClient
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Session
from coordinator.common.model.errors import ConfigError, DefiniteError


def dry_run(session: Session, plan: Plan, options: RolloutOptions) -> bool:
    """Rehearse, print the report, and return whether it would stop a deployment. Raises CoordinatorError."""
    app = plan.deployment.app
    sample = sample_of_app(session, app, options.tasks_max)
    outline, report = rehearse_plan(session, plan, sample, runs_hooks=not options.skips_hooks, account=options.account)
    dependents = find_dependents(session, app=app, definitions=outline.catalog())
    is_refused = bool(report.refusal or dependents)
    plain = report_to_plain(report) | {"is_refused": is_refused, "dependents": [*dependents]}
    session.show(plain, lambda: join_lines(report_text(report), *filter(None, [report.refusal, *dependents])))
    return is_refused


def prove(session: Session, plan: Plan, options: RolloutOptions) -> list[str]:
    """Rehearse an uploaded release, try it on instances, and return its pools. Raises CoordinatorError."""
    deployment = plan.deployment
    is_removal = deployment.release.is_removal  # Then only the workers have the code.
    outline = None if is_removal else _rehearse(session, plan, options)
    pools = outline.pools if outline else known_pools(session, deployment)
    # A new pool's variable may be needed for the very import that shows the pool.
    expected_pools = {*pools, *(each.pool for each in deployment.variables if each.pool)}
    trials = Trials(session, plan, timeout_s=options.timeout_s)
    outline = trials.on_shard_worker(expected_pools) or outline
    if outline is None and not is_removal:
        outline = outline_of(session, plan, options.account)
    if outline:
        pools = outline.pools
        dependents = find_dependents(session, app=deployment.app, definitions=outline.catalog())
        if dependents:
            raise ConfigError(dependents)
    trials.on_pools(pools)
    return pools


def pools_without_proof(session: Session, plan: Plan, options: RolloutOptions) -> list[str]:
    """Return a release's pools, as well as this machine can tell them."""
    release = plan.deployment.release
    if not release.is_removal and not release.copy_of:
        with suppress(CannotRehearse):
            return outline_of(session, plan, options.account).pools
    return known_pools(session, plan.deployment)


def known_pools(session: Session, deployment: Deployment) -> list[str]:
    """Return the pools that the app has had so far."""
    if deployment.release.pools:
        return list(deployment.release.pools)
    tasks = session.client(ClusterClient).tasks.catalog().tasks.values()
    return sorted({task.pool for task in tasks if task.app == deployment.app})


def _rehearse(session: Session, plan: Plan, options: RolloutOptions) -> AppOutline | None:
    """Return None if no task is under way. This machine then need not import the app."""
    sample = sample_of_app(session, plan.deployment.app, options.tasks_max)
    if not sample.tasks:
        return None
    session.say("rehearsing on this machine")
    try:
        outline, report = rehearse_plan(
            session, plan, sample, runs_hooks=not options.skips_hooks, account=options.account
        )
    except CannotRehearse as error:
        release = plan.deployment.release
        keeps_code = release.copy_of and release.copy_of == release.number - 1
        if not keeps_code:
            raise
        # A key must be replaceable from a machine without the app's libraries.
        echo(f"warning: the current code does not run here, so it is only tried: {error.problems[0]}", err=True)
        return None
    session.show_item({"rehearsal": report_to_plain(report)}, report_text(report))
    if report.refusal:
        raise DefiniteError(report.refusal)
    return outline
