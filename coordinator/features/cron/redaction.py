"""Keep the values of job environments out of API responses.

The values are write-only for every role: responses carry REDACTED instead. Applying a definition that contains the
marker keeps the stored value, so the output of `cron show -o yaml` can be edited and applied again.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.common.model.cron import REDACTED, CronJob, CronJobSpec
from coordinator.common.model.errors import InvalidRequest


def redact_job(job: CronJob) -> CronJob:
    """Return the job with every environment value replaced by `REDACTED`."""
    if not job.spec.environment:
        return job
    environment = tuple((name, REDACTED) for name, _ in job.spec.environment)
    return replace(job, spec=replace(job.spec, environment=environment))


def redact_option(key: str, text: str) -> str:
    """Redact one side of a diff if `key` names an environment variable. An absent side stays empty."""
    return REDACTED if text and key.partition(".")[0] == "environment" else text


def restore_redacted(spec: CronJobSpec, stored: CronJob | None) -> CronJobSpec:
    """Replace each `REDACTED` environment value with that of the stored job. Raises InvalidRequest if it has none."""
    names = [name for name, value in spec.environment if value == REDACTED]
    if not names:
        return spec
    values = dict(stored.spec.environment) if stored is not None else {}
    if missing := [name for name in names if name not in values]:
        raise InvalidRequest(
            f"job {spec.id!r}: environment.{missing[0]} is {REDACTED}, but no value is stored; set the real value"
        )
    return replace(
        spec, environment=tuple((name, values[name] if name in names else value) for name, value in spec.environment)
    )
