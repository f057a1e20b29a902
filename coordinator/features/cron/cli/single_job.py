"""Find the one job that a command about runs needs."""

from __future__ import annotations

from coordinator.api import records
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.formatting import format_names
from coordinator.features.cron.client import CronClient


def require_single_job(cron: CronClient, job_id: str) -> records.CronJobSpec:
    """Return a job's definition. Raises InvalidRequest for one that runs on every machine."""
    job, *copies = (view.job for view in cron.list(job_id=job_id).jobs)
    if job.spec.every_machine:
        names = format_names([copy.spec.id for copy in copies]) or f"{job_id}@MACHINE"
        raise InvalidRequest(f"job {job_id!r} runs on every machine; name one machine's copy: {names}")
    return job.spec
