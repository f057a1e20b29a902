"""Store a job's definition, and keep a copy of it for each machine if it has `every_machine`.

A copy is an ordinary job, ID@MACHINE, that only that machine's workers can own. So it has its own launches, history
and alert. No other id can contain "@". A machine has its copy from its first admission until its workers have left or
are removed. One that is only down keeps it, so that its missed times show.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.common.model import NodeState
from coordinator.common.model.cron import CronJob
from coordinator.core.machine.draft import Draft
from coordinator.features.cron.machine.deletion import retire_job
from coordinator.features.cron.machine.skipped import skip_reason, skip_until_now
from coordinator.features.cron.machine.tables import DELETED_JOBS, JOBS, MACHINE_JOBS, launching_jobs, put_job


def store_job(draft: Draft, wanted: CronJob) -> None:
    """Create a job like `wanted`, or give the existing one its definition, source and set."""
    spec = wanted.spec
    before = JOBS.of(draft).get(spec.id)
    if before is None:
        # A launch is committed slightly early, so a deleted job may have decided a time that is still to come.
        deleted = DELETED_JOBS.of(draft).get(spec.id)
        decided_ms = max(draft.time_ms, deleted.decided_until_ms) if deleted else draft.time_ms
        DELETED_JOBS.delete(draft, spec.id)
        put_job(draft, replace(wanted, decided_until_ms=decided_ms, created_ms=draft.time_ms, updated_ms=draft.time_ms))
        draft.record("cron", spec.id, f"created: {spec.schedule} ({spec.time_zone})")
    elif before.spec != spec or (before.source != wanted.source and draft.cluster_version >= 2):
        if (before.spec.schedule, before.spec.time_zone) != (spec.schedule, spec.time_zone):
            before = skip_until_now(draft, before, skip_reason(draft, before))
        changed = replace(before, spec=spec, source=wanted.source, job_set=wanted.job_set, updated_ms=draft.time_ms)
        put_job(draft, changed)
        draft.record("cron", spec.id, f"changed: {spec.schedule} ({spec.time_zone})")


def store_machine_job(draft: Draft, wanted: CronJob) -> None:
    """Create or replace a job with `every_machine`, and its copies."""
    before = MACHINE_JOBS.of(draft).get(wanted.id)
    if before is not None and (before.spec, before.source) == (wanted.spec, wanted.source):
        return
    created_ms = before.created_ms if before else draft.time_ms
    job = replace(wanted, created_ms=created_ms, updated_ms=draft.time_ms, generation=draft.index)
    MACHINE_JOBS.put(draft, job)
    draft.record("cron", job.id, f"{'changed' if before else 'created'}: runs on every machine")
    _update_copies(draft, job)


def remove_definition(draft: Draft, job_id: str) -> None:
    """Delete a job, with its copies if it has any. Raises Refused if it does not exist."""
    for job in launching_jobs(draft, job_id):
        retire_job(draft, job)
    MACHINE_JOBS.delete(draft, job_id)


def follow_machines(draft: Draft) -> None:
    """Add and delete copies after the workers have changed."""
    for _, job in sorted(MACHINE_JOBS.of(draft).items()):
        _update_copies(draft, job)


def _update_copies(draft: Draft, job: CronJob) -> None:
    members = (node for node in draft.nodes.values() if node.state is not NodeState.LEFT and not node.is_new)
    machines = {node.machine for node in members if not node.is_stateless and node.has_labels(job.spec.required_labels)}
    for copy in launching_jobs(draft, job.id):
        if copy.machine not in machines:
            retire_job(draft, copy)
            draft.record("cron", copy.id, "deleted: its machine has no matching worker any more")
    for machine in sorted(machines):
        spec = replace(job.spec, id=f"{job.id}@{machine}", every_machine=False)
        store_job(draft, replace(job, spec=spec, parent=job.id, machine=machine))
