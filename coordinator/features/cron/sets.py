"""The rules that keep job sets apart. Pure.

Applying a set changes and prunes only its own jobs. The set "default" is stored as an empty string.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

from coordinator.common.model.cron import API_SOURCE, DEFAULT_SET, HOST_LABEL, CronJob, CronJobSpec
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.formatting import format_names

_CRON_VARIABLES = ("HOME", "PATH", "SHELL")
"""An import may add cron's defaults for these, so they do not tell two jobs apart."""


def check_same_set(stored: CronJob | None, job_set: str) -> None:
    """Raise Refused if applying `job_set` would take the stored job from another set."""
    if stored is not None and stored.source == API_SOURCE and stored.job_set != job_set:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"job {stored.id!r} belongs to the set {stored.job_set or DEFAULT_SET}, not {job_set or DEFAULT_SET}; "
            f"use another id, or move it by first running `clusterctl cron delete {stored.id}`",
        )


def check_no_doubles(specs: Sequence[CronJobSpec], job_set: str, stored: Iterable[CronJob]) -> None:
    """Raise Refused if another set already runs one of a named set's commands on the same host."""
    if not job_set:
        return
    by_work: defaultdict[Hashable, list[CronJobSpec]] = defaultdict(list)
    for spec in specs:
        if spec.command:
            by_work[_work_of(spec)].append(spec)
    others = (job for job in stored if job.source == API_SOURCE and job.job_set != job_set)
    doubles = [job for job in others if any(_doubles(spec, job) for spec in by_work.get(_work_of(job.spec), ()))]
    if doubles:
        names = sorted(f"{job.id} (set {job.job_set or DEFAULT_SET})" for job in doubles)
        raise Refused(
            RefusalReason.PRECONDITION,
            f"the set {job_set} would run commands twice, because these jobs already run them at the same times: "
            f"{format_names(names)}; first delete those with `clusterctl cron delete`",
        )


def check_pauses_kept(
    changed: Sequence[CronJobSpec], deleted: Collection[str], job_set: str, stored: Mapping[str, CronJob]
) -> None:
    """Raise Refused if a named set moves a command to another id, and would thereby resume or pause it.

    A pause belongs to an id, and `cron import` can give a line another id when a similar line is added or removed.
    """
    if not job_set:
        return
    former_jobs = [stored[job_id] for job_id in deleted]
    newcomers: defaultdict[Hashable, list[str]] = defaultdict(list)
    for spec in changed:
        job = stored.get(spec.id)
        if job is None or _work_of(job.spec) != _work_of(spec):
            newcomers[_work_of(spec)].append(spec.id)
            if job is not None:
                former_jobs.append(job)
    for former in former_jobs:
        if not former.spec.command:
            continue  # Only commands are imported.
        for new_id in newcomers.get(_work_of(former.spec), ()):
            is_paused = new_id in stored and stored[new_id].paused
            if is_paused != former.paused:
                effect = f"pause it, because {new_id} is paused" if is_paused else "end its pause"
                raise Refused(
                    RefusalReason.PRECONDITION,
                    f"the command of job {former.id} would move to the id {new_id}, which would {effect}; "
                    f"in the file, give that job the id {former.id}, or first resume the paused job",
                )


def _work_of(spec: CronJobSpec) -> Hashable:
    variables = tuple(pair for pair in spec.environment if pair[0] not in _CRON_VARIABLES)
    return spec.schedule, spec.command, variables, spec.secret_files, spec.secret_variables


def _doubles(spec: CronJobSpec, other: CronJob) -> bool:
    """Return whether a job with the same work would do it as the same user on the same host."""
    if other.spec.user not in ("", spec.user):
        return False
    if other.spec.working_directory not in ("", spec.working_directory):
        return False
    labels, other_labels = dict(spec.required_labels), dict(other.spec.required_labels)
    if any(other_labels.get(name, value) != value for name, value in labels.items()):
        return False
    if not other.job_set:
        return True  # Imports without a set have no host, so the job may be this host's.
    return all(each.every_machine or HOST_LABEL in dict(each.required_labels) for each in (spec, other.spec))
