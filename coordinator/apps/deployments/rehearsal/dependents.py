"""Find the schedules, loops and cron jobs that name a task which a deployment would remove.

Paused ones count too, because they would fail once they are resumed.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection

from coordinator.api import records
from coordinator.api.v1.schedule_pb2 import CountSchedulesRequest, CountSchedulesResponse, ScheduleCount
from coordinator.apps.schedules.counts import count_schedules
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.common.model.formatting import format_names
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.retry import may_retry
from coordinator.features.cron.client import CronClient
from coordinator.features.cron.config_jobs import CONFIG_SOURCE
from coordinator.features.cron.model import APP_SOURCE
from coordinator.features.tasks.client import TasksClient


class _Schedules:
    """Reads the schedules of all users."""

    def __init__(self, connection: Connection) -> None:
        self._thread = connection.thread
        self._calls = connection.state_calls

    def count(self, tasks: Collection[str], page_timeout_s: float) -> list[ScheduleCount]:
        async def read_page(request: CountSchedulesRequest) -> CountSchedulesResponse:
            return await self._calls.call_primary(
                request.first_hash,
                lambda link, attempt_s: link.schedules.CountSchedules(request, timeout=attempt_s),
                page_timeout_s,
            )

        return self._thread.run(count_schedules(read_page, tasks))


def find_dependents(session: Session, *, app: str, kept_names: Collection[str]) -> list[str]:
    """Return a line for each task or pipeline that the new code removes and something still names.

    A line may have the id of a user and the name of their schedule. If no name is removed, only the catalog is read.

    Args:
        session: Its credentials read the schedules.
        app: As "module:attribute".
        kept_names: The tasks and pipelines of the new code.

    Raises:
        CoordinatorError: Not all schedules and jobs could be read.
    """
    catalog = session.client(TasksClient).catalog()
    own_names = {name for name, task in catalog.tasks.items() if task.app == app}
    own_names |= {name for name, pipeline in catalog.pipelines.items() if pipeline.app == app}
    removed = sorted(own_names.difference(kept_names))
    if not removed:
        return []
    try:
        views = session.client(CronClient).list().jobs
        counts = session.client(_Schedules).count(removed, session.timeout_s)
    except CoordinatorError as error:
        if not may_retry(error):
            raise
        raise DefiniteError(
            f"cannot check what still names {format_names(removed)}: {error}; try again, or see `clusterctl status`"
        ) from None
    # The leader deletes its own job for a loop together with the task.
    jobs = [view.job for view in views if view.job.source != APP_SOURCE]
    lines = []
    for name in removed:
        dependents = [_describe_schedules(each) for each in counts if each.task == name]
        dependents += [_describe_job(job) for job in jobs if job.spec.task == name]
        if dependents:
            kind = "task" if name in catalog.tasks else "pipeline"
            lines.append(f"{kind} {name} would be removed, but is named by {' and '.join(dependents)}")
    return lines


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
