"""The cron gRPC service. Every master serves it, and writes go through Raft.

Handlers raise the exceptions in coordinator/common/model/errors.py, which ErrorInterceptor maps to gRPC statuses.
"""

from __future__ import annotations

import asyncio
import heapq
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import replace

from coordinator.api.v1 import cluster_pb2, command_pb2, cron_pb2, cron_pb2_grpc, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import (
    APP_SOURCE,
    CronJob,
    Launch,
    LaunchState,
)
from coordinator.common.model.errors import IndefiniteError, InvalidRequest, RefusalReason, Refused
from coordinator.common.schedule.parser import compile_schedule, format_wall
from coordinator.common.tls.authorization import is_allowed
from coordinator.common.tls.interceptor import caller_of
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master
from coordinator.features.cron.applying import JOBS_PER_SLICE, apply_jobs, refuse_if_configured
from coordinator.features.cron.codec import job_to_proto, launch_to_proto
from coordinator.features.cron.launches.job_workers import no_worker_reason, serving_workers
from coordinator.features.cron.machine.tables import (
    JOBS,
    LAUNCH_TIMES,
    LAUNCHES,
    MACHINE_JOBS,
    find_definition,
    launching_jobs,
)
from coordinator.features.cron.redaction import redact_job
from coordinator.features.cron.roles import READ_OUTPUT
from coordinator.features.cron.scheduler.commit_ahead import is_ahead
from coordinator.features.cron.status import failed_launch

NEXT_MAX = 1_000
"""Maximum upcoming times per job in one response."""
LATEST_DEFAULT = 100
LATEST_MAX = 10_000
BACKFILL_OFFSET_MS_MAX = 900
TIMES_PER_SLICE = 50
"""Upcoming times computed between yields. A sparse schedule takes about 0.5 ms per time."""
LAUNCHES_PER_SLICE = 200
OUTPUTS_BYTES_MAX = 8 << 20
"""Maximum total bytes of run output in one ListLaunches response.

It is half the gRPC message limit. The other half fits LATEST_MAX launches of 800 bytes.
"""
_NEVER_RAN = (LaunchState.MISSED, LaunchState.SKIPPED, LaunchState.CANCELLED)
"""The states in which a launch can end without any worker having started it."""


class CronService(cron_pb2_grpc.CronServiceServicer):
    """Implements the CronService RPCs."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._applying = asyncio.Lock()

    async def ListJobs(self, request: cron_pb2.ListJobsRequest, context: Call) -> cron_pb2.ListJobsResponse:
        """List jobs with their upcoming times and launch status."""
        if request.next > NEXT_MAX:
            raise InvalidRequest(f"next = {request.next} is too large; use at most {NEXT_MAX}")
        state = await self._master.read(request.consistency, context)
        jobs = _listed_jobs(state, request.job_id)
        wall_ms = self._master.clock.wall_ms()
        response = cron_pb2.ListJobsResponse(cron_paused=state.settings.cron_paused)
        for number, job in enumerate(jobs, start=1):
            next_ms = await _next_times(state, job, wall_ms, request.next or 1)
            response.jobs.append(_view(state, job, wall_ms, next_ms, request.next or 1))
            if number % JOBS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return response

    async def ApplyJobs(self, request: cron_pb2.ApplyJobsRequest, context: Call) -> cron_pb2.ApplyJobsResponse:
        """Validate all jobs, then create or replace them. Commands are batched, but each job is applied separately."""
        # One request at a time, so that each is compared with the result of the previous one.
        async with self._applying:
            return await apply_jobs(self._master, request, context)

    async def DeleteJob(self, request: cron_pb2.DeleteJobRequest, context: Call) -> cron_pb2.DeleteJobResponse:
        """Delete a job that was applied through the API, and its history. Active runs are not stopped."""
        job_id = _required(request.job_id)
        state = await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        job = find_definition(state, job_id)
        if job is not None and job.parent:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"job {job_id!r} is one machine's copy of {job.parent}; change or delete that job, or stop the copy "
                f"with `clusterctl cron pause {job_id}`",
            )
        refuse_if_configured(self._master.config, job_id, job)
        if job is not None and job.source == APP_SOURCE:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"job {job_id!r} is declared by the app; remove `loop` from its task and deploy, or stop the job with "
                f"`clusterctl cron pause {job_id}`",
            )
        command = command_pb2.Command(delete_job=command_pb2.DeleteJob(job_id=job_id))
        await self._master.submit(command, request.request_id, context)
        return cron_pb2.DeleteJobResponse()

    async def SetJobPaused(self, request: cron_pb2.SetJobPausedRequest, context: Call) -> cron_pb2.SetJobPausedResponse:
        """Pause or resume a job. Times due during the pause are recorded as skipped on resume."""
        paused = command_pb2.SetJobPaused(job_id=_required(request.job_id), paused=request.paused)
        await self._master.submit(command_pb2.Command(set_job_paused=paused), request.request_id, context)
        return cron_pb2.SetJobPausedResponse()

    async def TriggerJob(self, request: cron_pb2.TriggerJobRequest, context: Call) -> cron_pb2.TriggerJobResponse:
        """Commit a manual launch, even of a paused job. The overlap policy applies unless `force` is set.

        A job with `every_machine` is launched on each machine that can run it now.
        """
        state = await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        jobs = launching_jobs(state, _required(request.job_id))
        available = [job for job in jobs if serving_workers(state, job)]
        if not available:
            reason = no_worker_reason(state, jobs[0]) if jobs else "no machine matches it"
            raise Refused(RefusalReason.PRECONDITION, f"no worker can run job {request.job_id!r} now: {reason}")
        if not 0 <= request.scheduled_at_unix_ms <= self._master.clock.wall_ms():
            past_ms = request.scheduled_at_unix_ms
            raise InvalidRequest(f"scheduled_at_unix_ms = {past_ms} is not in the past; use 0 to launch for now")
        request_id = request.request_id or uuid.uuid4().hex
        requests = []
        for job in available:
            own_id = request_id if job.id == request.job_id else f"{request_id}/{job.machine}"
            requests.append((_trigger(state, job, request), own_id))
        try:
            applied = await self._master.submit_all(requests, context)
        except Refused as error:
            if len(requests) == 1:
                raise
            others = f"other machines may have started it, see `clusterctl cron history {request.job_id}`"
            raise IndefiniteError(f"{error}; {others}") from None
        left_out = {job.id: no_worker_reason(state, job) for job in jobs if not serving_workers(state, job)}
        return cron_pb2.TriggerJobResponse(scheduled_at_unix_ms=applied[0].scheduled_at_unix_ms, left_out=left_out)

    async def CancelLaunches(
        self, request: cron_pb2.CancelLaunchesRequest, context: Call
    ) -> cron_pb2.CancelLaunchesResponse:
        """Cancel running and waiting launches, and return their new states.

        A launch that was dispatched early and is not yet due is cancelled only if the request gives its time.
        """
        state = await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        jobs = launching_jobs(state, _required(request.job_id))
        requested_ms = request.scheduled_at_unix_ms
        # A manual launch's due time comes from the leader's clock, which may be ahead of this master's.
        now_ms = max(self._master.clock.wall_ms(), state.time_ms)
        launches = [launch for job in jobs for launch in _history(state, job.id)]
        keys = sorted(
            it.key
            for it in launches
            if not it.state.has_ended
            and (it.scheduled_at_ms == requested_ms if requested_ms else not is_ahead(it, now_ms))
        )
        if not keys:
            which = f" at {format_wall(WallMs(request.scheduled_at_unix_ms))}" if request.scheduled_at_unix_ms else ""
            raise Refused(RefusalReason.PRECONDITION, f"job {request.job_id!r} has no running or waiting launch{which}")
        request_id = request.request_id or uuid.uuid4().hex
        reason = request.reason or "cancelled manually"
        # Derive request ids from times, not positions: a retried request may find fewer unfinished launches.
        requests = [
            (_cancel(job_id, at_ms, reason, request_id), f"{request_id}/{at_ms}{job_id.removeprefix(request.job_id)}")
            for job_id, at_ms in keys
        ]
        try:
            await self._master.submit_all(requests, context)
        except Refused as error:
            if error.reason not in (RefusalReason.STALE, RefusalReason.NOT_FOUND):
                raise
            # One launch ended in the meantime. The others were still cancelled.
        state = await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        cancelled = [LAUNCHES.of(state).get(key) for key in keys]
        return cron_pb2.CancelLaunchesResponse(launches=[_without_output(item) for item in cancelled if item])

    async def ListLaunches(self, request: cron_pb2.ListLaunchesRequest, context: Call) -> cron_pb2.ListLaunchesResponse:
        """List the launch history, newest first."""
        if request.latest > LATEST_MAX:
            raise InvalidRequest(f"latest = {request.latest} is too large; use at most {LATEST_MAX}")
        state = await self._master.read(request.consistency, context)
        job_ids = [job.id for job in _listed_jobs(state, request.job_id) if not job.spec.every_machine]
        since_ms = request.since_unix_ms
        histories = [_history(state, job_id, since_ms) for job_id in job_ids]
        latest_first = heapq.merge(*histories, key=lambda launch: (-launch.scheduled_at_ms, launch.job_id))
        response = cron_pb2.ListLaunchesResponse(output_redacted=not _may_read_output(context))
        outputs_bytes = 0
        for number, launch in enumerate(latest_first, start=1):
            if len(response.launches) == (request.latest or LATEST_DEFAULT):
                break
            if _is_selected(launch, request):
                if response.output_redacted or request.omit_output:
                    launch = replace(launch, output=b"")
                outputs_bytes += len(launch.output)
                is_full = outputs_bytes > OUTPUTS_BYTES_MAX
                response.launches.append(_without_output(launch) if is_full else launch_to_proto(launch))
                response.without_output += is_full
            if number % LAUNCHES_PER_SLICE == 0:
                await asyncio.sleep(0)
        return response


def _listed_jobs(state: State, job_id: str) -> list[CronJob]:
    """Return one job with its copies, or all jobs if `job_id` is empty, by id."""
    if not job_id:
        return sorted((*JOBS.of(state).values(), *MACHINE_JOBS.of(state).values()), key=lambda job: job.id)
    jobs = launching_jobs(state, job_id)
    machine_job = MACHINE_JOBS.of(state).get(job_id)
    return [machine_job, *jobs] if machine_job else jobs


def _trigger(state: State, job: CronJob, request: cron_pb2.TriggerJobRequest) -> command_pb2.Command:
    commit = command_pb2.CommitLaunch(job_id=job.id, trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    if past_ms := request.scheduled_at_unix_ms:
        # Workers never start a token twice, and may remember an earlier backfill that the history has dropped.
        commit.scheduled_at_unix_ms = past_ms // 1_000 * 1_000 + 1 + state.index % BACKFILL_OFFSET_MS_MAX
    if request.force:
        commit.worker = serving_workers(state, job)[0]
    else:
        commit.check_overlap = True  # The leader assigns a worker when the policy allows it.
    return command_pb2.Command(commit_launch=commit)


def _may_read_output(call: Call) -> bool:
    # A caller has no identity only in plaintext mode, which has no roles. With TLS the interceptor rejects it.
    caller = caller_of(call)
    return caller is None or is_allowed(caller.role, READ_OUTPUT)


def _without_output(launch: Launch) -> types_pb2.Launch:
    """Encode a launch without its output, which can be 64 KiB."""
    return launch_to_proto(replace(launch, output=b""))


def _cancel(job_id: str, scheduled_at_ms: WallMs, reason: str, cause: str) -> command_pb2.Command:
    cancel = command_pb2.CancelLaunch(job_id=job_id, scheduled_at_unix_ms=scheduled_at_ms, reason=reason)
    return command_pb2.Command(cause=cause, cancel_launch=cancel)


def _required(job_id: str) -> str:
    if not job_id:
        raise InvalidRequest("job_id is empty; name a job, see `clusterctl cron list`")
    return job_id


async def _next_times(state: State, job: CronJob, wall_ms: WallMs, count: int) -> list[WallMs]:
    """Return the job's next `count` scheduled times, yielding to the event loop periodically."""
    found: list[WallMs] = []
    if job.paused or state.settings.is_cron_stopped:
        return found
    schedule = compile_schedule(job.spec.schedule, job.spec.time_zone)
    # Include a past scheduled time whose jitter delay has not elapsed.
    moment = schedule.next_after(max(WallMs(wall_ms - job.spec.jitter_ms), job.closed_until_ms))
    while moment is not None and len(found) < count:
        found.append(moment)
        if not len(found) % TIMES_PER_SLICE:
            await asyncio.sleep(0)
        moment = schedule.next_after(moment)
    return found


def _view(state: State, job: CronJob, wall_ms: WallMs, next_ms: Sequence[WallMs], count: int) -> cron_pb2.CronJobView:
    view = cron_pb2.CronJobView(job=job_to_proto(redact_job(job)), next_unix_ms=next_ms)
    starved_ms = _starved_since(state, job, wall_ms)
    if starved_ms is not None:
        view.starved_since_unix_ms = starved_ms
        view.starved_reason = no_worker_reason(state, job)
    if failure := failed_launch(state, job.id):
        view.failure.CopyFrom(_without_output(failure))
    lateness_ms: int | None = None
    for launch in _history(state, job.id):
        if is_ahead(launch, wall_ms):  # Show an early dispatch as upcoming.
            if not launch.cancel_reason:
                view.next_unix_ms.insert(0, launch.scheduled_at_ms)
                del view.next_unix_ms[count:]
            continue
        if not view.HasField("latest"):
            view.latest.CopyFrom(_without_output(launch))
        if not launch.state.has_ended:
            view.waiting += launch.state is LaunchState.WAITING
            view.running += launch.state.is_dispatched
        if lateness_ms is None and (lateness_ms := launch.lateness_ms) is not None:
            view.lateness_ms = lateness_ms
        if not view.HasField("last_ended") and launch.state.has_ended and launch.attempts_counted:
            view.last_ended.CopyFrom(_without_output(launch))
    return view


def _starved_since(state: State, job: CronJob, wall_ms: WallMs) -> WallMs | None:
    """Return the oldest due time that is waiting for an available worker, or None."""
    if job.paused or job.spec.every_machine or state.settings.is_cron_stopped or serving_workers(state, job):
        return None
    schedule = compile_schedule(job.spec.schedule, job.spec.time_zone)
    moment = schedule.next_after(job.closed_until_ms)
    due_ms = None if moment is None else WallMs(moment + job.spec.jitter_ms)
    return due_ms if due_ms is not None and due_ms <= wall_ms else None


def _history(state: State, job_id: str, since_ms: int = 0) -> Iterator[Launch]:
    """Yield a job's launches, newest first."""
    for scheduled_at_ms in reversed(LAUNCH_TIMES.of(state).get(job_id, ())):
        if scheduled_at_ms < since_ms:
            return
        yield LAUNCHES.of(state)[(job_id, scheduled_at_ms)]


def _is_selected(launch: Launch, request: cron_pb2.ListLaunchesRequest) -> bool:
    if request.until_unix_ms and launch.scheduled_at_ms > request.until_unix_ms:
        return False
    if request.states and launch.state.value not in request.states:
        return False
    return not request.missed or _did_not_run(launch)


def _did_not_run(launch: Launch) -> bool:
    return launch.state in _NEVER_RAN and launch.attempts_counted == 0
