"""Rehearse the code that workers are about to load, as this machine has it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from coordinator.api import records
from coordinator.common.config.addresses import split_address
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.common.rpc.admin import NodesClient
from coordinator.features.deployments.client import DeploymentsClient
from coordinator.features.deployments.rehearsal.job import AppCode
from coordinator.features.deployments.rehearsal.local_worker import LocalWorker, find_local_workers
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
        DefiniteError: A task would pause or lose its handler, the rehearsal has failed, or no worker is local.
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
            raise DefiniteError(
                f"no worker was reloaded, because the rehearsal of {app} failed: {error}\n"
                "fix that, or skip the rehearsal with `clusterctl reload --force`"
            ) from None
        if is_refused:
            raise DefiniteError(
                "no worker was reloaded, because tasks could not continue; put a changed call behind ctx.patched and "
                "keep a task's old name, or deploy anyway with `clusterctl reload --force`; if tasks have begun on "
                "two versions, see tools/docs/deploy/rehearsal.md#after-a-forced-change"
            )


def _rehearse_app(session: Session, workers: Sequence[records.WorkerApp], *, moves_running: bool) -> bool:
    """Return whether a task would pause or lose its handler."""
    names = {name for worker in workers for name in worker.names}
    chosen = take_sample(session, names=names)
    if not chosen.tasks and not chosen.warnings:
        return False
    worker, process = _find_on_this_machine(session, workers)
    session.say(f"rehearsing {worker.app} in {worker.directory} on this machine")
    code = AppCode(app=worker.app, directory=worker.directory, interpreter=worker.interpreter, env_file=worker.env_file)
    report = rehearse(
        session,
        code,
        chosen,
        hash_seed=worker.hash_seed,
        environment=process.environment,
        account=process.account,
        moves_running=moves_running,
    )
    session.show_item({"rehearsal": report_to_plain(report)}, report_text(report))
    return report.is_refused


def _find_on_this_machine(
    session: Session, workers: Sequence[records.WorkerApp]
) -> tuple[records.WorkerApp, LocalWorker]:
    """Return the app and the process of the first worker that runs here. Raises _NotOnThisMachine."""
    addresses = {view.node.id: view.node.grpc_address for view in session.client(NodesClient).list().nodes}
    ids_by_port: dict[int, set[str]] = {}
    for worker in workers:
        if worker.worker_id in addresses:
            _, port = split_address(addresses[worker.worker_id])
            ids_by_port.setdefault(port, set()).add(worker.worker_id)
    for port, worker_ids in ids_by_port.items():
        for process in find_local_workers(port):
            # Ask that very process. The earlier answers came from wherever the workers' addresses led.
            for worker_id in sorted(worker_ids):
                with suppress(CoordinatorError):
                    app = session.client(DeploymentsClient).get(worker_id, address=process.address)
                    if app.worker_id in worker_ids:
                        return app, process
                    break
    raise _NotOnThisMachine(_advise(workers[0]))


def _advise(worker: records.WorkerApp) -> str:
    return (
        f"no worker was reloaded, because the new code cannot be rehearsed here: {worker.worker_id} runs on another "
        "machine, in another container or as another account. Run this command beside a worker, as its account or as "
        f"root. Or run `clusterctl rehearse {worker.app}` in a copy of the new code, and then "
        "`clusterctl reload --force`"
    )
