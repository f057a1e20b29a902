"""The result of an import."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace

from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.options import DAY_S
from coordinator.features.cron.job_specs import check_job_spec

NO_TIMEOUT_S = 30.0 * DAY_S
"""The timeout given to an imported job that had none. It is the longest that a job can have."""


@dataclass
class Conversion:
    """The jobs converted from a crontab or Kubernetes manifests, and messages about what could not be converted."""

    jobs: dict[str, CronJobSpec] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)
    """One message for each crontab line or manifest that produced no job, with its location and the reason."""
    warnings: list[str] = field(default_factory=list)
    """Messages about settings of the source that the converted jobs do not reproduce."""

    def add(self, location: str, job: CronJobSpec) -> None:
        """Add a job under a valid id, or record why it was skipped."""
        job = replace(job, id=re.sub(r"[^A-Za-z0-9_-]+", "-", job.id).strip("-_"))
        if job.id in self.jobs:
            self.skipped.append(f"{location}: duplicates job {job.id}")
        elif problems := check_job_spec(job):
            self.skipped.append(f"{location}: {'; '.join(problems)}")
        else:
            self.jobs[job.id] = job
