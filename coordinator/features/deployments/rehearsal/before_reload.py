"""Rehearse the code that workers are about to load, as this machine has it."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from coordinator.api import records
from coordinator.common.config.env_file import read_env_file
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.features.deployments.rehearsal.job import Account, AppCode
from coordinator.features.deployments.rehearsal.rehearse import rehearse, take_sample
from coordinator.features.deployments.rehearsal.report import report_text, report_to_plain


class _NotOnThisMachine(DefiniteError):
    """Tasks are under way, and the code that they would meet is elsewhere."""


def rehearse_reload(session: Session, workers: Sequence[records.WorkerApp], *, moves_running: bool) -> None:
    """Rehearse each app once, and print the reports.

    Args:
        session: Its credentials read the tasks.
        workers: Those to be reloaded.
        moves_running: Whether the reload moves running tasks to the new code at once.

    Raises:
        DefiniteError: A task would pause, or the code is not on this machine.
    """
    workers_by_app: dict[str, list[records.WorkerApp]] = {}
    for worker in workers:
        workers_by_app.setdefault(worker.app, []).append(worker)
    for app, its_workers in workers_by_app.items():
        try:
            is_refused = _rehearse_app(session, its_workers, moves_running=moves_running)
        except _NotOnThisMachine:
            raise
        except CoordinatorError as error:
            # That is no difference. If the app is really broken, the first worker says so, and keeps the old version.
            echo(f"warning: reloading {app} without a rehearsal, which failed: {error}", err=True)
            continue
        if is_refused:
            raise DefiniteError(
                "no worker was reloaded, because tasks would pause; put the change behind ctx.patched, "
                "or pause them with `clusterctl reload --force`"
            )


def _rehearse_app(session: Session, workers: Sequence[records.WorkerApp], *, moves_running: bool) -> bool:
    """Return whether a task would pause."""
    names = {name for worker in workers for name in worker.names}
    chosen = take_sample(session, names=names)
    if not chosen.tasks and not chosen.warnings:
        return False
    worker = next(filter(_is_on_this_machine, workers), None)
    if worker is None:
        raise _NotOnThisMachine(_advise(workers[0]))
    session.say(f"rehearsing {worker.app} in {worker.directory} on this machine")
    report = rehearse(session, _code_of(worker), chosen, hash_seed=worker.hash_seed, moves_running=moves_running)
    session.show_item({"rehearsal": report_to_plain(report)}, report_text(report))
    return report.is_refused


def _is_on_this_machine(worker: records.WorkerApp) -> bool:
    """Return whether this machine has the paths from which a worker loads its app."""
    paths = [worker.directory, worker.interpreter, worker.env_file]
    return all(os.path.exists(path) for path in paths if path)


def _advise(worker: records.WorkerApp) -> str:
    return (
        f"no worker was reloaded, because the new code cannot be rehearsed here: {worker.worker_id} loads it from "
        f"{worker.directory} with {worker.interpreter}, and this machine or account lacks its files. Run this command "
        f"on a worker's machine. Or run `clusterctl rehearse {worker.app}` in a copy of the new code, and then "
        "`clusterctl reload --force`"
    )


def _code_of(worker: records.WorkerApp) -> AppCode:
    """Raises ConfigError if the worker's environment file cannot be read."""
    variables = {"PYTHONPATH": worker.python_path}
    if worker.env_file:
        variables |= read_env_file(Path(worker.env_file))
    account = None
    if sys.platform != "win32" and os.geteuid() == 0 and worker.user_id:
        account = Account(user_id=worker.user_id, group_ids=list(worker.group_ids))
    return AppCode(
        app=worker.app, directory=worker.directory, interpreter=worker.interpreter, variables=variables, account=account
    )
