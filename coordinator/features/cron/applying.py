"""Handle ApplyJobs: check the definitions, compare them with their stored set, and commit the differences."""

from __future__ import annotations

import asyncio
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import replace

from coordinator.api.v1 import cluster_pb2, command_pb2, cron_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import WallMs
from coordinator.common.model.cron import API_SOURCE, CONFIG_SOURCE, DEFAULT_SET, CronJob, CronJobSpec, default_retry
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.formatting import format_names
from coordinator.common.model.options import check_id
from coordinator.common.schedule.parser import Once, compile_schedule
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master
from coordinator.features.cron.codec import apply_command, job_spec_from_proto
from coordinator.features.cron.job_specs import changed_options, check_job_spec
from coordinator.features.cron.launches.job_workers import missing_worker_reason
from coordinator.features.cron.machine.tables import definitions
from coordinator.features.cron.redaction import redact_option, restore_redacted
from coordinator.features.cron.sets import check_no_doubles, check_pauses_kept, check_same_set

JOBS_PER_SLICE = 10
"""Jobs processed between yields to the event loop: about 2 ms with 200 launches each."""


async def apply_jobs(master: Master, request: cron_pb2.ApplyJobsRequest, call: Call) -> cron_pb2.ApplyJobsResponse:
    """Apply a request, or only plan it if it is a dry run. Nothing changes unless every job is acceptable."""
    job_set = "" if request.job_set == DEFAULT_SET else request.job_set
    given = await _checked_specs(request)
    state = await master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, call)
    stored = definitions(state)
    response = cron_pb2.ApplyJobsResponse()
    changed: list[CronJobSpec] = []
    async for spec in _yielding(given):
        job = stored.get(spec.id)
        check_same_set(job, job_set)
        spec = restore_redacted(spec, job)
        if job is not None and job.spec == spec:
            response.unchanged.append(spec.id)
            continue
        refuse_if_configured(master.config, spec.id, job)
        if job is None or job.spec.schedule != spec.schedule:
            _require_future_time(spec, master.clock.wall_ms())
        (response.created if job is None else response.changed).append(spec.id)
        response.changes.extend(_changes(job.spec if job is not None else None, spec))
        changed.append(spec)
    check_no_doubles(changed, job_set, stored.values())
    if request.prune:
        kept = {spec.id for spec in (*given, *master.config.cron.jobs)}
        in_set = (job.id for job in stored.values() if job.source == API_SOURCE and job.job_set == job_set)
        response.deleted.extend(sorted(job_id for job_id in in_set if job_id not in kept))
    check_pauses_kept(changed, response.deleted, job_set, stored)
    response.warnings.extend(_warnings(state, master.config, given))
    if not request.dry_run:
        commands = {spec.id: apply_command(spec, API_SOURCE, job_set) async for spec in _yielding(changed)}
        for job_id in response.deleted:
            commands[job_id] = command_pb2.Command(delete_job=command_pb2.DeleteJob(job_id=job_id))
        request_id = request.request_id or uuid.uuid4().hex
        for command in commands.values():
            command.cause = request_id
        await master.submit_all([(command, f"{request_id}/{job_id}") for job_id, command in commands.items()], call)
    return response


def refuse_if_configured(config: ClusterConfig, job_id: str, job: CronJob | None) -> None:
    """Raise Refused for a job of cluster.toml, because the next leader would undo a change to it."""
    # The stored source can lag behind the file, and this master's file can lag behind the leader's.
    is_in_file = any(spec.id == job_id for spec in config.cron.jobs)
    if is_in_file or (job is not None and job.source == CONFIG_SOURCE):
        raise Refused(
            RefusalReason.PRECONDITION,
            f"job {job_id!r} is defined in cluster.toml; change or remove it there on every master and restart "
            f"them, or stop the job with `clusterctl cron pause {job_id}`",
        )


def _warnings(state: State, config: ClusterConfig, specs: Sequence[CronJobSpec]) -> list[str]:
    """Describe what the cluster lacks for these jobs. It may come later, so they are applied all the same."""
    job_ids: defaultdict[str, list[str]] = defaultdict(list)
    for spec in specs:
        if reason := missing_worker_reason(state, CronJob(spec)):
            job_ids[f"{reason}, so these jobs do not run yet"].append(spec.id)
        if spec.alert_channel and spec.alert_channel not in config.alerts.urls:
            problem = f"the masters have no [alerts.channels.{spec.alert_channel}]"
            job_ids[f"{problem}, so the usual channels get the alerts of these jobs"].append(spec.id)
    return [f"{problem}: {format_names(ids)}" for problem, ids in job_ids.items()]


def _require_future_time(spec: CronJobSpec, now_ms: WallMs) -> None:
    schedule = compile_schedule(spec.schedule, spec.time_zone)
    if isinstance(schedule.rule, Once) and schedule.next_after(now_ms) is None:
        raise InvalidRequest(f"job {spec.id!r}: schedule {spec.schedule!r} is in the past; use a later time")


async def _yielding[Item](items: Iterable[Item]) -> AsyncIterator[Item]:
    """Iterate over `items`, yielding to the event loop after every JOBS_PER_SLICE of them."""
    for number, item in enumerate(items, start=1):
        yield item
        if number % JOBS_PER_SLICE == 0:
            await asyncio.sleep(0)


async def _checked_specs(request: cron_pb2.ApplyJobsRequest) -> list[CronJobSpec]:
    """Decode and validate the definitions. Raises InvalidRequest listing every error."""
    specs: list[CronJobSpec] = []
    problems: list[str] = []
    seen: set[str] = set()
    if request.job_set and (advice := check_id(request.job_set)):
        problems.append(f"set {request.job_set[:80]!r} is not a valid name; {advice}")
    async for message in _yielding(request.jobs):
        if message.id in seen:
            problems.append(f"job {message.id!r}: it is defined twice in this request")
        seen.add(message.id)
        try:
            spec = job_spec_from_proto(message)
        except ValueError as error:
            problems.append(f"job {message.id!r}: {error}")
            continue
        if not message.retry:
            spec = replace(spec, retry=default_retry(spec.task))
        problems += [f"job {spec.id!r}: {problem}" for problem in check_job_spec(spec)]
        specs.append(spec)
    if problems:
        raise InvalidRequest("; ".join(problems))
    return specs


def _changes(before: CronJobSpec | None, after: CronJobSpec) -> Iterator[cron_pb2.JobFieldChange]:
    """Yield the changed fields. A new job is compared with the defaults."""
    defaults = CronJobSpec(id=after.id, schedule="", retry=default_retry(after.task))
    for field, old, new in changed_options(before or defaults, after):
        old, new = redact_option(field, old), redact_option(field, new)
        yield cron_pb2.JobFieldChange(job_id=after.id, field=field, before=old if before is not None else "", after=new)
