"""Delete a job without losing track of its runs.

Deleting a job stops no run. So its dispatched launches stay, and the job waits in DELETED_JOBS until they have ended.
If it is created again meanwhile, they count for its overlap policy.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import Handler
from coordinator.features.cron.machine.tables import DELETED_JOBS, LAUNCH_TIMES, LAUNCHES, drop_job, drop_launches


def retire_job(draft: Draft, job: CronJob) -> None:
    """Delete a job, its history and its waiting launches."""
    dispatched_ms = _dispatched_times(draft, job.id) if draft.cluster_version >= 3 else []
    drop_job(draft, job, dispatched_ms)
    if dispatched_ms:
        without_secrets = replace(job.spec, environment=())
        DELETED_JOBS.put(draft, replace(job, spec=without_secrets, owner="", standbys=()))


def sweep_deleted_job(draft: Draft, job_id: str) -> None:
    """If the job is deleted, drop the launches that no worker has any more, and the job with the last of them."""
    if job_id not in DELETED_JOBS.of(draft):
        return
    dispatched_ms = _dispatched_times(draft, job_id)
    drop_launches(draft, job_id, set(LAUNCH_TIMES.of(draft)[job_id]).difference(dispatched_ms))
    if not dispatched_ms:
        DELETED_JOBS.delete(draft, job_id)


def then_sweep(handler: Handler) -> Handler:
    """Wrap the handler of a command that can end an attempt."""

    def handle(draft: Draft, command: Any) -> None:
        handler(draft, command)
        sweep_deleted_job(draft, command.job_id)

    return handle


def _dispatched_times(draft: Draft, job_id: str) -> list[WallMs]:
    times = LAUNCH_TIMES.of(draft).get(job_id, ())
    return [time_ms for time_ms in times if LAUNCHES.of(draft)[job_id, time_ms].state.is_dispatched]
