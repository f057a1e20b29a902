"""Convert jobs and launches to and from protobuf, for both snapshots and the API."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_P5, Loop, TaskDefinition, TaskPriority
from coordinator.common.model import WallMs
from coordinator.common.model.codec import sorted_pairs
from coordinator.common.model.cron import (
    CatchUpPolicy,
    CronJob,
    CronJobSpec,
    Launch,
    LaunchAttempt,
    LaunchState,
    LaunchTrigger,
    OverlapPolicy,
    RetryPolicy,
    SkippedInterval,
)
from coordinator.common.schedule.parser import split_zone

_DEFAULT_SPEC = CronJobSpec(id="", schedule="")


def job_spec_to_proto(spec: CronJobSpec) -> types_pb2.CronJobSpec:
    """Encode a job definition."""
    return types_pb2.CronJobSpec(
        id=spec.id,
        schedule=spec.schedule,
        time_zone=spec.time_zone,
        priority_class=spec.priority_class,
        command=spec.command,
        python=spec.python,
        task=spec.task,
        task_arguments=spec.task_arguments,
        task_user=spec.task_user,
        fan_out=spec.fan_out,
        environment=dict(spec.environment),
        secret_files=dict(spec.secret_files),
        secret_variables=dict(spec.secret_variables),
        timeout_s=spec.timeout_s,
        working_directory=spec.working_directory,
        user=spec.user,
        memory_bytes_max=spec.memory_bytes_max,
        cpu_s_max=spec.cpu_s_max,
        open_files_max=spec.open_files_max,
        required_labels=dict(spec.required_labels),
        jitter_s=spec.jitter_s,
        overlap=types_pb2.OverlapPolicy.ValueType(spec.overlap.value),
        overlap_limit=spec.overlap_limit,
        catch_up=types_pb2.CatchUpPolicy.ValueType(spec.catch_up.value),
        catch_up_window_s=spec.catch_up_window_s,
        catch_up_limit=spec.catch_up_limit,
        start_deadline_s=spec.start_deadline_s,
        retry=types_pb2.RetryPolicy.ValueType(spec.retry.value),
        attempts_max=spec.attempts_max,
        retry_backoff_s=spec.retry_backoff_s,
        retry_backoff_s_max=spec.retry_backoff_s_max,
        description=spec.description,
        every_machine=spec.every_machine,
        alert_channel=spec.alert_channel,
    )


def needs_version_3(spec: CronJobSpec | types_pb2.CronJobSpec, job_set: str = "") -> bool:
    """Return whether a definition has a field that a master of cluster version 2 would drop."""
    return bool(job_set or spec.every_machine or spec.alert_channel)


def apply_command(spec: CronJobSpec, source: str, job_set: str = "") -> command_pb2.Command:
    """Build the command that creates or replaces a job."""
    apply = command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source=source, job_set=job_set)
    if needs_version_3(spec, job_set):
        return command_pb2.Command(define_job=apply)
    return command_pb2.Command(apply_job=apply)


def declared_job(task: TaskDefinition) -> CronJobSpec:
    """Build the cron job for a task with `@app.task(loop=...)`, which runs it for each user who has enabled it."""
    return CronJobSpec(
        id=task.name,
        schedule=task.loop,
        priority_class=(task.priority or TASK_PRIORITY_P5) - TASK_PRIORITY_P0,
        task=task.name,
        fan_out=True,
        description="A loop that the app declares.",
    )


def loop_to_proto(spec: CronJobSpec) -> Loop:
    """Encode the task, schedule and priority of a `fan_out` job, for the workers that schedule each user's runs."""
    zone, cron = split_zone(spec.schedule)
    priority = TaskPriority.Value(f"TASK_PRIORITY_P{spec.priority_class}")
    return Loop(task=spec.task, cron=cron.strip(), timezone=zone or spec.time_zone, priority=priority)


def job_spec_from_proto(message: types_pb2.CronJobSpec) -> CronJobSpec:
    """Decode a job definition. Zero, empty and unspecified fields take the defaults of `CronJobSpec`."""
    return CronJobSpec(
        id=message.id,
        schedule=message.schedule,
        time_zone=message.time_zone or _DEFAULT_SPEC.time_zone,
        priority_class=message.priority_class,
        command=tuple(message.command),
        python=message.python,
        task=message.task,
        task_arguments=message.task_arguments,
        task_user=message.task_user,
        fan_out=message.fan_out,
        environment=sorted_pairs(message.environment),
        secret_files=sorted_pairs(message.secret_files),
        secret_variables=sorted_pairs(message.secret_variables),
        timeout_s=message.timeout_s or _DEFAULT_SPEC.timeout_s,
        working_directory=message.working_directory,
        user=message.user,
        memory_bytes_max=message.memory_bytes_max,
        cpu_s_max=message.cpu_s_max,
        open_files_max=message.open_files_max,
        required_labels=sorted_pairs(message.required_labels),
        jitter_s=message.jitter_s,
        overlap=OverlapPolicy(message.overlap) if message.overlap else _DEFAULT_SPEC.overlap,
        overlap_limit=message.overlap_limit or _DEFAULT_SPEC.overlap_limit,
        catch_up=CatchUpPolicy(message.catch_up) if message.catch_up else _DEFAULT_SPEC.catch_up,
        catch_up_window_s=message.catch_up_window_s or _DEFAULT_SPEC.catch_up_window_s,
        catch_up_limit=message.catch_up_limit or _DEFAULT_SPEC.catch_up_limit,
        start_deadline_s=message.start_deadline_s or _DEFAULT_SPEC.start_deadline_s,
        retry=RetryPolicy(message.retry) if message.retry else _DEFAULT_SPEC.retry,
        attempts_max=message.attempts_max or _DEFAULT_SPEC.attempts_max,
        retry_backoff_s=message.retry_backoff_s or _DEFAULT_SPEC.retry_backoff_s,
        retry_backoff_s_max=message.retry_backoff_s_max or _DEFAULT_SPEC.retry_backoff_s_max,
        description=message.description,
        every_machine=message.every_machine,
        alert_channel=message.alert_channel,
    )


def job_to_proto(job: CronJob) -> types_pb2.CronJob:
    """Encode a job."""
    return types_pb2.CronJob(
        spec=job_spec_to_proto(job.spec),
        owner=job.owner,
        standbys=job.standbys,
        paused=job.paused,
        source=job.source,
        decided_until_unix_ms=job.decided_until_ms,
        created_unix_ms=job.created_ms,
        updated_unix_ms=job.updated_ms,
        generation=job.generation,
        reached_unix_ms=job.reached_ms,
        rewinds=job.rewinds,
        job_set=job.job_set,
        parent=job.parent,
        machine=job.machine,
        skipped_intervals=[
            types_pb2.SkippedInterval(
                until_unix_ms=interval.until_ms,
                schedule=interval.schedule,
                time_zone=interval.time_zone,
                reason=interval.reason,
            )
            for interval in job.skipped_intervals
        ],
    )


def job_from_proto(message: types_pb2.CronJob) -> CronJob:
    """Decode a job."""
    return CronJob(
        spec=job_spec_from_proto(message.spec),
        owner=message.owner,
        standbys=tuple(message.standbys),
        paused=message.paused,
        source=message.source,
        decided_until_ms=WallMs(message.decided_until_unix_ms),
        created_ms=WallMs(message.created_unix_ms),
        updated_ms=WallMs(message.updated_unix_ms),
        generation=message.generation,
        reached_ms=WallMs(message.reached_unix_ms),
        rewinds=message.rewinds,
        job_set=message.job_set,
        parent=message.parent,
        machine=message.machine,
        skipped_intervals=tuple(
            SkippedInterval(WallMs(interval.until_unix_ms), interval.schedule, interval.time_zone, interval.reason)
            for interval in message.skipped_intervals
        ),
    )


def launch_to_proto(launch: Launch) -> types_pb2.Launch:
    """Encode a launch."""
    return types_pb2.Launch(
        job_id=launch.job_id,
        scheduled_at_unix_ms=launch.scheduled_at_ms,
        attempt=launch.attempt,
        worker=launch.worker,
        state=types_pb2.LaunchState.ValueType(launch.state.value),
        trigger=types_pb2.LaunchTrigger.ValueType(launch.trigger.value),
        reason=launch.reason,
        committed_unix_ms=launch.committed_ms,
        started_unix_ms=launch.started_ms,
        finished_unix_ms=launch.finished_ms,
        exit_status=launch.exit_status,
        output=launch.output,
        cause=launch.cause,
        due_unix_ms=launch.due_ms,
        not_before_unix_ms=launch.not_before_ms,
        cancel_reason=launch.cancel_reason,
        earlier_attempts=map(_attempt_to_proto, launch.earlier_attempts),
        timeout_without_lease_s=launch.timeout_without_lease_s,
        task_id=launch.task_id,
    )


def launch_from_proto(message: types_pb2.Launch) -> Launch:
    """Decode a launch."""
    return Launch(
        job_id=message.job_id,
        scheduled_at_ms=WallMs(message.scheduled_at_unix_ms),
        attempt=message.attempt,
        worker=message.worker,
        state=LaunchState(message.state),
        trigger=LaunchTrigger(message.trigger),
        reason=message.reason,
        committed_ms=WallMs(message.committed_unix_ms),
        started_ms=WallMs(message.started_unix_ms),
        finished_ms=WallMs(message.finished_unix_ms),
        exit_status=message.exit_status,
        output=message.output,
        cause=message.cause,
        due_ms=WallMs(message.due_unix_ms),
        not_before_ms=WallMs(message.not_before_unix_ms),
        cancel_reason=message.cancel_reason,
        earlier_attempts=tuple(map(_attempt_from_proto, message.earlier_attempts)),
        timeout_without_lease_s=message.timeout_without_lease_s,
        task_id=message.task_id,
    )


def _attempt_to_proto(attempt: LaunchAttempt) -> types_pb2.LaunchAttempt:
    return types_pb2.LaunchAttempt(
        attempt=attempt.attempt,
        worker=attempt.worker,
        state=types_pb2.LaunchState.ValueType(attempt.state.value),
        reason=attempt.reason,
        started_unix_ms=attempt.started_ms,
        finished_unix_ms=attempt.finished_ms,
        exit_status=attempt.exit_status,
    )


def _attempt_from_proto(message: types_pb2.LaunchAttempt) -> LaunchAttempt:
    return LaunchAttempt(
        attempt=message.attempt,
        worker=message.worker,
        state=LaunchState(message.state),
        reason=message.reason,
        started_ms=WallMs(message.started_unix_ms),
        finished_ms=WallMs(message.finished_unix_ms),
        exit_status=message.exit_status,
    )
