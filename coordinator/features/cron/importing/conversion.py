"""The result of an import."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace

from coordinator.common.model.options import DAY_S
from coordinator.features.cron.job_specs import check_job_spec
from coordinator.features.cron.model import CronJobSpec

NO_TIMEOUT_S = 30.0 * DAY_S
"""The longest timeout that a job can have, for sources that have none."""


@dataclass
class Conversion:
    """Valid jobs, and one line for everything that was not converted."""

    jobs: dict[str, CronJobSpec] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)
    """Entries that produced no job."""
    warnings: list[str] = field(default_factory=list)
    """Settings that a converted job lacks."""

    def add(self, location: str, job: CronJobSpec) -> None:
        """Add a job under a valid id, or record why it was skipped."""
        job = replace(job, id=re.sub(r"[^A-Za-z0-9_-]+", "-", job.id).strip("-_"))
        if job.id in self.jobs:
            self.skipped.append(f"{location}: duplicates job {job.id}")
        elif problems := check_job_spec(job):
            self.skipped.append(f"{location}: {'; '.join(problems)}")
        else:
            self.jobs[job.id] = job
