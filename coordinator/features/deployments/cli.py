"""clusterctl reload: deploy a new version of the app to running workers."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from coordinator.api import records
from coordinator.common.console.output import echo
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.model.errors import CoordinatorError, DefiniteError, Refused, TimedOut
from coordinator.common.rpc.admin import NodesClient
from coordinator.features.deployments.client import GRACE_S, RELOAD_TIMEOUT_S, DeploymentsClient
from coordinator.features.deployments.rehearsal.before_reload import rehearse_reload

DAY_S = 86_400


@click.command(cls=Command)
@click.argument("worker_ids", metavar="[WORKER]...", nargs=-1)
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
    help="Give up on a worker whose new version has not started after this long.",
)
@click.option("--force", is_flag=True, help="Skip the rehearsal, and reload even if that pauses tasks.")
@pass_session
def reload(session: Session, worker_ids: tuple[str, ...], grace_s: float, wait_s: float, force: bool) -> None:
    """Deploy the app's files as they are on each worker's disk now, without an outage.

    First it rehearses the new code on this machine, as `clusterctl rehearse` does, and stops if a task would pause or
    lose its handler, or if the rehearsal fails.

    Reloads the named workers, or all that run an app, one at a time. Each one imports the app with its libraries, its
    --env-file and its [llm] settings, runs the startup hooks and health checks, and then gives the new version all new
    tasks. If any of that fails, the old version goes on, and the remaining workers are left alone.

    To roll back, restore the files and reload again.

    \b
    Examples:
      clusterctl reload
      clusterctl reload w1
      clusterctl reload --grace 0
    """
    apps = _find_apps(session, worker_ids)
    if not force:
        rehearse_reload(session, apps, moves_running=grace_s == 0)
    for position, app in enumerate(apps):
        try:
            _reload_worker(session, app, grace_s=grace_s, wait_s=wait_s)
        except CoordinatorError as error:
            if isinstance(error, Refused):
                kept = f"still serving version {app.version}" if app.version else "it still has no app"
                echo(f"{app.worker_id}: failed; {kept}", err=True)
            if len(apps) > 1:
                echo(_describe_stop(apps, position), err=True)
            raise
    if len(apps) > 1:
        session.say(f"reloaded all {len(apps)} workers")


def _find_apps(session: Session, worker_ids: Sequence[str]) -> list[records.WorkerApp]:
    """Ask every worker before the first one changes, so that one that is out of reach leaves no mix of versions."""
    deployments = session.client(DeploymentsClient)
    apps = []
    for worker_id in dict.fromkeys(worker_ids) or _running_workers(session):
        app = deployments.get(worker_id)
        if app.app:
            apps.append(app)
        elif worker_ids:
            raise DefiniteError(f"worker {worker_id} runs no app; start it with --app")
    if not apps:
        raise DefiniteError("no running worker has an app; start one with --app")
    return apps


def _running_workers(session: Session) -> list[str]:
    running = []
    for view in session.client(NodesClient).list().nodes:
        node = view.node
        if node.state == "down":
            echo(f"warning: skipping {node.id}, which is down; it loads its files when it starts", err=True)
        elif node.state != "left":
            running.append(node.id)
    return running


def _reload_worker(session: Session, old: records.WorkerApp, *, grace_s: float, wait_s: float) -> None:
    """Reload one worker, and print its progress. Raises CoordinatorError."""
    started_s = time.monotonic()
    try:
        for progress in session.client(DeploymentsClient).reload(old.worker_id, grace_s=grace_s, timeout_s=wait_s):
            if progress.stage == "importing":  # Another reload may have come first.
                old = progress.app
            text = _describe(progress, old, elapsed_s=time.monotonic() - started_s)
            session.show_item(progress, f"{old.worker_id}: {text}")
            if progress.needs_restart:
                names = ", ".join(progress.needs_restart)
                echo(f"warning: {old.worker_id} needs a restart to apply the change of {names}", err=True)
    except TimedOut:
        raise TimedOut(
            f"{old.worker_id} has not started the new version within {wait_s:g} s, and abandons it; "
            "see the worker's log, or raise --wait"
        ) from None


def _describe(progress: records.ReloadProgress, old: records.WorkerApp, *, elapsed_s: float) -> str:
    app = progress.app
    match progress.stage:
        case "waiting":
            return "waiting for another reload"
        case "importing":
            return f"importing {app.app} in {app.directory}"
        case "starting":
            return "running the startup hooks"
        case "checking":
            return "running the health checks"
    parts = [f"serving version {app.version} after {elapsed_s:.1f} s"]
    if app.version == old.version:
        parts.append("its Python files have not changed")
    if app.outdated_attempts:
        parts.append(f"{app.outdated_attempts} running task(s) still have the old code")
    if progress.failing_checks:
        parts.append(f"these health checks still fail: {', '.join(progress.failing_checks)}")
    return "; ".join(parts)


def _describe_stop(apps: Sequence[records.WorkerApp], failed_position: int) -> str:
    ids = [app.worker_id for app in apps]
    reloaded = ", ".join(ids[:failed_position]) or "none"
    untouched = ", ".join(ids[failed_position + 1 :]) or "none"
    return f"stopped at {ids[failed_position]}; reloaded: {reloaded}; not tried: {untouched}"
