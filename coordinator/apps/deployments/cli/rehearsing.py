"""Import a planned release on this machine, and replay the cluster's unfinished tasks with it."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path

from coordinator.apps.deployments.archive import find_import_root, make_read_only, unpack
from coordinator.apps.deployments.cli.plan import Plan
from coordinator.apps.deployments.environment import read_llm
from coordinator.apps.deployments.rehearsal.account import Account
from coordinator.apps.deployments.rehearsal.job import AppOutline
from coordinator.apps.deployments.rehearsal.process import CannotRehearse
from coordinator.apps.deployments.rehearsal.rehearse import Sample, rehearse, take_sample
from coordinator.apps.deployments.rehearsal.report import Report
from coordinator.client import ClusterClient
from coordinator.common.config.env_file import read_env_file
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from coordinator.local.machine import ENV_NAME


def sample_of_app(session: Session, app: str, count: int) -> Sample:
    """Choose among an app's unfinished tasks, or among all for an app that is new. Raises CoordinatorError."""
    catalog = session.client(ClusterClient).tasks.catalog()
    return take_sample(session, count, names={name for name, task in catalog.tasks.items() if task.app == app})


def outline_of(session: Session, plan: Plan, account: Account | None = None) -> AppOutline:
    """Only import the release. Raises CoordinatorError."""
    no_tasks = Sample(tasks=[], under_way=0, warnings=[])
    outline, _ = rehearse_plan(session, plan, no_tasks, runs_hooks=False, account=account)
    return outline


def rehearse_plan(
    session: Session, plan: Plan, sample: Sample, *, runs_hooks: bool, account: Account | None
) -> tuple[AppOutline, Report]:
    """Rehearse with the packed files, so that one that was left out is missed here too. Raises CoordinatorError."""
    deployment = plan.deployment
    environment = _machine_variables(session)
    # A pool's variable comes first, so that the app's value is the one that stays if there are both.
    environment.update((each.name, each.value) for each in reversed(deployment.variables))
    hash_seed = _find_hash_seed(session) if sample.tasks else 0
    if hash_seed is None:
        sample.warnings.append("tasks.hash_seed is unknown, so a set may have another order than in the workers")
    with tempfile.TemporaryDirectory(prefix="release-") as scratch:
        files = Path(scratch, "app").resolve()
        if plan.archive:
            unpack(plan.archive, files)
            make_read_only(files)
            root = find_import_root(files, deployment.app)
            if root is None:
                raise DefiniteError(f"an ignore file leaves out the module of {deployment.app}; correct it")
            environment[RELEASE_VARIABLE] = str(root)
        if account:
            account.give(Path(scratch))
        try:
            return rehearse(
                session,
                deployment.app,
                sample,
                hash_seed=hash_seed or 0,
                environment=environment,
                llm=read_llm(deployment.release.llm),
                account=account,
                runs_hooks=runs_hooks,
                moves_running=deployment.release.grace_s == 0,
            )
        except CannotRehearse as error:
            raise CannotRehearse([line.replace(f"{files}{os.sep}", "") for line in error.problems]) from None


def _machine_variables(session: Session) -> dict[str, str]:
    """Return this shell's variables and, on a machine of the cluster, those of its worker."""
    config_path = session.find_config()
    if config_path and os.access(config_path.with_name(ENV_NAME), os.R_OK):
        return dict(os.environ) | read_env_file(config_path.with_name(ENV_NAME))
    return dict(os.environ)


def _find_hash_seed(session: Session) -> int | None:
    """Ask a worker, because a CI job's configuration often has only addresses. That needs an operator's certificate."""
    client = session.client(ClusterClient)
    for instance in client.tasks.catalog().instances.values():
        if instance.is_alive:
            with suppress(CoordinatorError):
                return client.deployments.get(instance.id).hash_seed
    config = session.load_config()
    return config.tasks.hash_seed if config and config.tasks.hash_seed else None
