"""Give each failing cron job its own alert, channel and output under the rule `cron_jobs_failing`. Pure."""

from __future__ import annotations

from coordinator.common.model.cron import CronJob, Launch
from coordinator.common.schedule.parser import format_wall
from coordinator.core.machine.state import State
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.status import failed_launch, failing_jobs

FAILING_RULE = "cron_jobs_failing"
SUBJECT_PREFIX = "job/"
OUTPUT_LINES_MAX = 10
OUTPUT_BYTES_MAX = 1_024
"""A message quotes up to ten jobs, and channels refuse long ones."""


def failure_causes(state: State) -> dict[str, str]:
    """Return how the latest run of each failing job ended, by subject."""
    launches = filter(None, (failed_launch(state, job_id) for job_id in failing_jobs(state)))
    return {SUBJECT_PREFIX + launch.job_id: _describe(launch) for launch in launches}


def channel_of(state: State, subject: str) -> str:
    """Return the channel that a subject's job names, or ""."""
    job = _job_of(state, subject)
    return job.spec.alert_channel if job else ""


def output_lines(state: State, subject: str) -> list[str]:
    """Return the end of a failing job's output. Only operators may read it, so it must not be stored in an alert."""
    job = _job_of(state, subject)
    launch = failed_launch(state, job.id) if job else None
    tail = launch.output[-OUTPUT_BYTES_MAX:] if launch else b""
    return tail.decode(errors="replace").rstrip().splitlines()[-OUTPUT_LINES_MAX:]


def _job_of(state: State, subject: str) -> CronJob | None:
    return JOBS.of(state).get(subject.removeprefix(SUBJECT_PREFIX)) if subject.startswith(SUBJECT_PREFIX) else None


def _describe(launch: Launch) -> str:
    reason = launch.reason or f"exit status {launch.exit_status}"
    outcome = launch.state.name.lower().replace("_", " ")
    return f"the run of {format_wall(launch.scheduled_at_ms)} on {launch.worker} ended as {outcome}: {reason}"
