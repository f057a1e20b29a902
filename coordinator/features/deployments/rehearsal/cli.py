"""clusterctl rehearse: forecast which tasks a new version of the app would pause."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

import click

from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.deployments.client import DeploymentsClient
from coordinator.features.deployments.rehearsal import rehearse as rehearsal
from coordinator.features.deployments.rehearsal.job import AppCode
from coordinator.features.deployments.rehearsal.report import report_text, report_to_plain
from coordinator.features.tasks.client import TasksClient

EXIT_WOULD_PAUSE = 5


@click.command(cls=Command)
@click.argument("app", metavar="MODULE:APP")
@click.option(
    "--env-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File of NAME=value lines for the app, such as the workers' worker.env. They override the environment.",
)
@click.option(
    "--tasks",
    "count",
    type=click.IntRange(min=1),
    default=rehearsal.TASKS_DEFAULT,
    show_default=True,
    help="Replay at most this many.",
)
@click.option("--skip-hooks", "skips_hooks", is_flag=True, help="Do not run the app's startup hooks.")
@pass_session
def rehearse(session: Session, app: str, env_file: Path | None, count: int, skips_hooks: bool) -> None:
    """Check whether the code in this directory could continue the cluster's unfinished tasks.

    It imports the app, runs its startup hooks, and replays the journals of a sample of the tasks. No step or model call
    runs, and no replay writes anything. The output has task ids and names from your code, and no user's values.

    Exits with status 5 if a task would pause or lose its handler, and 1 if the app cannot start or no task can be
    listed. Tasks that could not be checked, are paused already, or belong to another app do not change the status.

    \b
    Examples:
      clusterctl rehearse my_agent:app
      clusterctl rehearse my_agent:app --env-file worker.env
      clusterctl rehearse my_agent:app --tasks 1000 -o json
    """
    code = AppCode(
        app=app,
        directory=os.getcwd(),
        interpreter=sys.executable,
        env_file=str(env_file.absolute()) if env_file else "",
    )
    chosen = rehearsal.take_sample(session, count)
    hash_seed = _find_hash_seed(session)
    if hash_seed is None and chosen.tasks:
        chosen.warnings.append("tasks.hash_seed is unknown, so a set may have another order than in the workers")
    report = rehearsal.rehearse(
        session, code, chosen, hash_seed=hash_seed or 0, environment=_environment(), runs_hooks=not skips_hooks
    )
    session.show(report_to_plain(report), lambda: report_text(report))
    if report.is_refused:
        raise click.exceptions.Exit(EXIT_WOULD_PAUSE)


def _environment() -> dict[str, str]:
    """Put this directory first on the import path. An installed copy of the app may be the old code, and would pass."""
    paths = [os.getcwd(), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def _find_hash_seed(session: Session) -> int | None:
    """Ask a worker, because a CI job's configuration often has only addresses. That needs an operator's certificate."""
    for worker_id in session.client(TasksClient).catalog().instances:
        with suppress(CoordinatorError):
            return session.client(DeploymentsClient).get(worker_id).hash_seed
    config = session.load_config()
    return config.tasks.hash_seed if config and config.tasks.hash_seed else None
