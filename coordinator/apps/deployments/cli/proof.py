"""Prove a planned release before it becomes current, and find out which pools and tasks it has."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.options import RolloutOptions
from coordinator.apps.deployments.cli.plan import Plan
from coordinator.apps.deployments.cli.rehearsing import outline_of, rehearse_plan, sample_of_app
from coordinator.apps.deployments.cli.removed_tasks import RemovedTasks, find_removed
from coordinator.apps.deployments.cli.trials import Trials
from coordinator.apps.deployments.rehearsal.dependents import find_dependents
from coordinator.apps.deployments.rehearsal.job import AppOutline
from coordinator.apps.deployments.rehearsal.process import CannotRehearse
from coordinator.apps.deployments.rehearsal.report import report_text, report_to_plain
from coordinator.client import ClusterClient
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Session
from coordinator.common.console.structure import Plain
from coordinator.common.model.errors import ConfigError, DefiniteError


class Contents(NamedTuple):
    """What a release is found to have."""

    pools: list[str]
    definitions: Catalog | None
    """Its tasks and pipelines; None if it has not been imported anywhere."""


def dry_run(session: Session, current: Deployment, plan: Plan, options: RolloutOptions) -> bool:
    """Rehearse, print the report, and return whether it would stop a deployment. Raises CoordinatorError."""
    app = plan.deployment.app
    sample = sample_of_app(session, app, options.tasks_max)
    outline, report = rehearse_plan(session, plan, sample, runs_hooks=not options.skips_hooks, account=options.account)
    dependents = find_dependents(session, app=app, definitions=outline.catalog())
    removed = _find_removed(session, current, plan, definitions=outline.catalog())
    removal_refusal = removed.refusal(is_confirmed=options.may_remove_tasks)
    refusals = [each for each in (report.refusal, *dependents, removal_refusal) if each]
    warnings = [removed.warning] if removed.warning and not removal_refusal else []
    findings: dict[str, Plain] = {"dependents": [*dependents], "removed_tasks": [*removed.names]}
    plain = report_to_plain(report) | {"is_refused": bool(refusals), **findings}
    session.show(plain, lambda: join_lines(report_text(report), *warnings, *refusals))
    return bool(refusals)


def prove(session: Session, plan: Plan, options: RolloutOptions) -> Contents:
    """Rehearse an uploaded release, and try it on instances. Raises CoordinatorError."""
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
    tried_definitions = trials.on_pools(pools)
    return Contents(pools, outline.catalog() if outline else tried_definitions)


def contents_without_proof(session: Session, plan: Plan, options: RolloutOptions) -> Contents:
    """Return what a release has, as well as this machine can tell."""
    release = plan.deployment.release
    if not release.is_removal and not _keeps_code(release):
        with suppress(CannotRehearse):
            outline = outline_of(session, plan, options.account)
            return Contents(outline.pools, outline.catalog())
    return Contents(known_pools(session, plan.deployment), definitions=None)


def check_removed_tasks(
    session: Session, current: Deployment, plan: Plan, *, definitions: Catalog | None, options: RolloutOptions
) -> None:
    """Name the tasks that a release removes. Raises ConfigError unless that is confirmed."""
    removed = _find_removed(session, current, plan, definitions=definitions)
    refusal = removed.refusal(is_confirmed=options.may_remove_tasks)
    if refusal:
        raise ConfigError([refusal, "nothing was deployed"])
    if removed.warning:
        echo(f"warning: {removed.warning}", err=True)


def known_pools(session: Session, deployment: Deployment) -> list[str]:
    """Return the pools that the app has had so far."""
    if deployment.release.pools:
        return list(deployment.release.pools)
    tasks = session.client(ClusterClient).tasks.catalog().tasks.values()
    return sorted({task.pool for task in tasks if task.app == deployment.app})


def _find_removed(session: Session, current: Deployment, plan: Plan, *, definitions: Catalog | None) -> RemovedTasks:
    # Before the catalog, so that an instance that changes over in between still counts as behind.
    instances = session.client(DeployCalls).releases_of(current.app).instances
    return find_removed(
        current=current,
        catalog=session.client(ClusterClient).tasks.catalog(),
        instances=instances,
        planned_archive_hash=plan.deployment.release.archive_hash,
        planned=definitions,
    )


def _keeps_code(release: Release) -> bool:
    """Return whether a release is a copy of the current one."""
    return bool(release.copy_of) and release.copy_of == release.number - 1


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
        if not _keeps_code(plan.deployment.release):
            raise
        # A key must be replaceable from a machine without the app's libraries.
        echo(f"warning: the current code does not run here, so it is only tried: {error.problems[0]}", err=True)
        return None
    session.show_item({"rehearsal": report_to_plain(report)}, report_text(report))
    if report.refusal:
        raise DefiniteError(report.refusal)
    return outline
