"""Command handlers for job definitions, pausing and ownership.

`decided_until` is the job's watermark: all scheduled times up to it have been decided. A resume, or a change of
schedule or time zone, closes all earlier times (skipped.py). They are recorded as skipped and never launched. Likewise,
a pause cancels scheduled launches that have not started.

Other edits close nothing. Times still waiting for jitter, a worker or a leader are decided under the new definition.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model.cron import API_SOURCE, APP_SOURCE, CronJob, CronJobSpec
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.nodes import check_name
from coordinator.features.cron.codec import job_spec_from_proto
from coordinator.features.cron.machine.definitions import remove_definition, store_job, store_machine_job
from coordinator.features.cron.machine.launches import cancel_unstarted
from coordinator.features.cron.machine.skipped import JOB_PAUSED, skip_until_now
from coordinator.features.cron.machine.tables import (
    JOBS,
    MACHINE_JOBS,
    drop_job,
    find_definition,
    launching_jobs,
    put_job,
)
from coordinator.features.cron.sets import check_same_set


def _check_spec(spec: CronJobSpec) -> None:
    """Validate a definition. The schedule and time zone need a calendar, so they are validated before the proposal."""
    check_name("job id", spec.id)
    if not spec.schedule:
        raise Refused(RefusalReason.INVALID, f"job {spec.id}: schedule is empty")
    if bool(spec.command) + bool(spec.python) + bool(spec.task) != 1:
        raise Refused(RefusalReason.INVALID, f"job {spec.id}: exactly one of command, python and task must be given")
    ranges = (
        ("priority_class", 0 <= spec.priority_class <= 6, "0 to 6"),
        ("timeout_s", spec.timeout_s > 0, "more than 0"),
        ("start_deadline_s", spec.start_deadline_s > 0, "more than 0"),
        ("catch_up_window_s", spec.catch_up_window_s > 0, "more than 0"),
        ("catch_up_limit", 1 <= spec.catch_up_limit <= 1000, "1 to 1000"),
        ("attempts_max", 1 <= spec.attempts_max <= 100, "1 to 100"),
        ("overlap_limit", 1 <= spec.overlap_limit <= 1000, "1 to 1000"),
        ("jitter_s", spec.jitter_s >= 0, "0 or more"),
    )
    for name, is_in_range, wanted in ranges:
        if not is_in_range:
            raise Refused(RefusalReason.INVALID, f"job {spec.id}: {name} = {getattr(spec, name)}; use {wanted}")


def _make_only_loop(draft: Draft, spec: CronJobSpec) -> None:
    """Make `spec` the only `fan_out` job of its task, by deleting the one that the app declared.

    Raises Refused if the operator has already defined another such job for the task.
    """
    for other in JOBS.of(draft).values():
        if not other.spec.fan_out or other.spec.task != spec.task or other.id == spec.id:
            continue
        if other.source != APP_SOURCE:
            raise Refused(RefusalReason.INVALID, f"job {spec.id}: {other.id} already fans out {spec.task}; delete it")
        drop_job(draft, other)
        draft.record("cron", other.id, f"replaced by {spec.id}")


def apply_job(draft: Draft, command: command_pb2.ApplyJob) -> None:
    """Create or replace a job's definition."""
    try:
        spec = job_spec_from_proto(command.spec)
    except ValueError as error:
        raise Refused(RefusalReason.INVALID, f"job {command.spec.id}: {error}") from None
    _check_spec(spec)
    before = find_definition(draft, spec.id)
    source = command.source or API_SOURCE
    if source == APP_SOURCE and before and before.source != APP_SOURCE:
        raise Refused(RefusalReason.STALE, f"job {spec.id} has been defined by the operator")
    if source == API_SOURCE:
        check_same_set(before, command.job_set)
    if spec.fan_out:
        _make_only_loop(draft, spec)
    if before and before.spec.every_machine != spec.every_machine:
        remove_definition(draft, spec.id)
    wanted = CronJob(spec=spec, source=source, job_set=command.job_set, paused=bool(before and before.paused))
    if spec.every_machine:
        store_machine_job(draft, wanted)
    else:
        store_job(draft, wanted)


def delete_job(draft: Draft, command: command_pb2.DeleteJob) -> None:
    """Delete a job and its history."""
    remove_definition(draft, command.job_id)
    draft.record("cron", command.job_id, "deleted")


def set_job_paused(draft: Draft, command: command_pb2.SetJobPaused) -> None:
    """Pause or resume a job, or all copies of one that runs on every machine."""
    if machine_job := MACHINE_JOBS.of(draft).get(command.job_id):
        MACHINE_JOBS.put(draft, replace(machine_job, paused=command.paused))
    for job in launching_jobs(draft, command.job_id):
        if job.paused != command.paused:
            _toggle_pause(draft, job)


def _toggle_pause(draft: Draft, job: CronJob) -> None:
    pauses = not job.paused
    if not pauses:
        job = skip_until_now(draft, job, JOB_PAUSED)
    put_job(draft, replace(job, paused=pauses, generation=draft.index))
    if pauses:
        cancel_unstarted(draft, job.id, JOB_PAUSED)
    draft.record("cron", job.id, "paused" if pauses else "resumed")


def assign_jobs(draft: Draft, command: command_pb2.AssignJobs) -> None:
    """Set the owners and standbys of jobs."""
    for assignment in command.assignments:
        job = JOBS.of(draft).get(assignment.job_id)
        if job is None:
            continue
        if assignment.owner:
            draft.node(assignment.owner)
        standbys = tuple(assignment.standbys)
        if assignment.owner in standbys or len(set(standbys)) != len(standbys):
            raise Refused(
                RefusalReason.INVALID,
                f"job {job.id}: owner {assignment.owner} and standbys {standbys} must be distinct",
            )
        put_job(draft, replace(job, owner=assignment.owner, standbys=standbys))
        if job.owner != assignment.owner:
            draft.record("cron", job.id, f"owner changed from {job.owner or 'none'} to {assignment.owner or 'none'}")
