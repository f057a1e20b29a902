"""Find the app that a command means, and what is deployed for it. Functions raise CoordinatorError."""

from __future__ import annotations

import re

import click

from coordinator.api import records
from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.options import RolloutOptions
from coordinator.apps.deployments.client import DeploymentsClient
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session
from coordinator.common.model.errors import DefiniteError, Forbidden


def list_apps(session: Session, named: str) -> list[records.AppReleases]:
    """Return the named app, or all for ""."""
    if named:
        _choose_app(session, named, may_be_new=False)
    return [each for each in session.client(DeploymentsClient).list() if named in ("", each.app)]


def read_current(session: Session, named: str, options: RolloutOptions) -> Deployment:
    """Return the deployment of the named app, or for "" of the only one."""
    app = _choose_app(session, named, may_be_new=options.is_forced or options.is_dry_run)
    calls = session.client(DeployCalls)
    try:
        return calls.current(app)
    except Forbidden:
        if not options.is_dry_run:
            raise
    if calls.releases_of(app).releases:
        echo("warning: only an operator's rehearsal gets the deployed variables and [llm] settings", err=True)
    return Deployment(app=app)


def app_of_worker(session: Session, worker_id: str) -> str:
    """Return the app that a worker runs."""
    for listed in session.client(DeployCalls).apps():
        if any(instance.id == worker_id for instance in listed.instances):
            return listed.app
    raise DefiniteError(f"worker {worker_id} runs no app, or has not joined yet; see `clusterctl releases list`")


def _choose_app(session: Session, named: str, *, may_be_new: bool) -> str:
    if named and not re.fullmatch(r"\w[\w.-]*:[\w.]+", named):
        raise click.UsageError(f"invalid app {named!r}; use MODULE:APP, such as my_agent:app, in the app's directory")
    apps = session.client(DeployCalls).apps()
    known = [each.app for each in apps]
    if named:
        if known and named not in known and not may_be_new:
            raise DefiniteError(f"no worker runs {named}; use {' or '.join(known)}, or deploy a new app with --force")
        return named
    # An app that was renamed keeps its history.
    candidates = [each.app for each in apps if each.instances] or known
    if len(candidates) != 1:
        found = f"the cluster has {' and '.join(candidates)}" if candidates else "no worker has an app"
        raise DefiniteError(f"{found}; name one, as in `clusterctl deploy my_agent:app`, or elsewhere with --app")
    return candidates[0]
