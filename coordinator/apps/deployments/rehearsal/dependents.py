"""Find the schedules, loops and cron jobs that a deployment would break, by removing or changing their task.

Paused ones count too, because they would fail once they are resumed.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection
from typing import NamedTuple

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import CountSchedulesRequest, CountSchedulesResponse, ScheduleCount
from coordinator.apps.schedules.counts import count_schedules
from coordinator.common.console.session import Session
from coordinator.common.model.cron import APP_SOURCE, CONFIG_SOURCE
from coordinator.common.model.errors import CoordinatorError, DefiniteError, UnknownTask
from coordinator.common.model.formatting import format_names
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.retry import may_retry
from coordinator.features.cron.client import CronClient
from coordinator.fleet.tasks.client import open_router
from coordinator.fleet.tasks.model import catalog_of, find_definition
from coordinator.fleet.tasks.schemas import compile_schema


class _Demands(NamedTuple):
    """The parts of a task's definition that can refuse a scheduled run."""

    arguments_schema: str
    is_schedulable: bool

    @classmethod
    def of(cls, catalog: Catalog, name: str) -> _Demands:
        """Return those of a task, or of a pipeline's first stage."""
        try:
            task = find_definition(catalog, name)
        except UnknownTask:
            return cls("", is_schedulable=False)
        return cls(task.arguments_schema, is_schedulable=not task.traits.is_guarded and not task.resident_memory_mb)

    def accept(self, arguments: str) -> bool:
        """Return whether a cron job with these arguments could submit the task."""
        validate = compile_schema(self.arguments_schema, False)
        try:
            if validate:  # Otherwise only the handler checks the arguments.
                validate(json.loads(arguments or "{}"))
        except ValueError:
            return False
        return self.is_schedulable


class _Reader:
    """Reads the catalog, and the schedules of all users."""

    def __init__(self, connection: Connection) -> None:
        self._thread = connection.thread
        self._calls = connection.state_calls
        self._router = connection.shared(open_router)

    def catalog(self) -> Catalog:
        return self._thread.run(self._router.catalog.refresh())

    def count(self, tasks: Collection[str], planned: Catalog, page_timeout_s: float) -> list[ScheduleCount]:
        async def read_page(request: CountSchedulesRequest) -> CountSchedulesResponse:
            return await self._calls.call_primary(
                request.first_hash,
                lambda link, attempt_s: link.schedules.CountSchedules(request, timeout=attempt_s),
                page_timeout_s,
                request=request,
            )

        return self._thread.run(count_schedules(read_page, tasks, planned))


def find_dependents(session: Session, *, app: str, definitions: Catalog) -> list[str]:
    """Return a line for each task or pipeline whose removal or change would break a schedule or a cron job.

    A line may have the id of a user and the name of their schedule. If the new code accepts the same submissions as the
    old, only the catalog is read.

    Args:
        session: Its credentials read the schedules.
        app: As "module:attribute".
        definitions: The tasks and pipelines of the new code.

    Raises:
        CoordinatorError: Not all schedules and jobs could be read.
    """
    current = session.client(_Reader).catalog()
    planned = catalog_of(
        [*(each for each in current.tasks.values() if each.app != app), *definitions.tasks.values()],
        [*(each for each in current.pipelines.values() if each.app != app), *definitions.pipelines.values()],
    )
    names = {*current.tasks, *current.pipelines}
    removed = names.difference(planned.tasks, planned.pipelines)
    changed = {name for name in names - removed if _Demands.of(current, name) != _Demands.of(planned, name)}
    affected = sorted(removed | changed)
    if not affected:
        return []
    try:
        views = session.client(CronClient).list().jobs
        counts = session.client(_Reader).count(affected, _part_of(planned, changed), session.timeout_s)
    except CoordinatorError as error:
        if not may_retry(error):
            raise
        raise DefiniteError(
            f"cannot check what still names {format_names(affected)}: {error}; try again, or see `clusterctl status`"
        ) from None

    lines = []
    for name in affected:
        # The leader deletes its own job for a loop together with the task.
        jobs = [view.job for view in views if view.job.source != APP_SOURCE and view.job.spec.task == name]
        if name in changed:
            jobs = [job for job in jobs if _breaks(job, _Demands.of(current, name), _Demands.of(planned, name))]
        dependents = [_describe_schedules(each) for each in counts if each.task == name]
        dependents += map(_describe_job, jobs)
        if not dependents:
            continue
        subject = f"task {name}" if name in current.tasks else f"pipeline {name}"
        listed = " and ".join(dependents)
        if name in removed:
            lines.append(f"{subject} would be removed, but is named by {listed}")
        else:
            lines.append(
                f"{subject} would no longer accept the runs of {listed}; "
                "keep its parameters, give a new one a default, and add a guard only to a task that is not scheduled"
            )
    return lines


def _part_of(catalog: Catalog, names: Collection[str]) -> Catalog:
    """Return the definitions that decide on submissions with these names."""
    pipelines = [each for each in catalog.pipelines.values() if each.name in names]
    task_names = {*names, *(each.stages[0].task for each in pipelines)}
    return catalog_of([each for each in catalog.tasks.values() if each.name in task_names], pipelines)


def _breaks(job: records.CronJob, old: _Demands, new: _Demands) -> bool:
    if job.spec.fan_out:  # Its runs are those of the users' schedules.
        return False
    return old.accept(job.spec.task_arguments) and not new.accept(job.spec.task_arguments)


def _describe_schedules(found: ScheduleCount) -> str:
    kind = "enabled loop" if found.is_loop else "schedule"
    command = shlex.join(["clusterctl", "schedules", "delete", found.example.name, "--user", found.example.user])
    if found.count == 1:
        return f"1 {kind} (`{command}` deletes it)"
    return f"{found.count:,} {kind}s (`{command}` deletes one)"


def _describe_job(job: records.CronJob) -> str:
    if job.source == CONFIG_SOURCE:
        return f"cron job {job.spec.id} (remove it from the configuration)"
    return f"cron job {job.spec.id} (`clusterctl cron delete {job.spec.id}` deletes it)"
