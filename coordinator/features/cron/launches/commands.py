"""Build the Raft commands that change a launch's state."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model.cron import Launch
from coordinator.features.cron.launches.reports import Report


def report(report: Report, retry_at_ms: int) -> command_pb2.Command:
    """Build the command that records an attempt's start or result, as reported by its worker.

    `retry_at_ms` is the Unix time of the retry, or 0 for no retry.
    """
    message = report.message
    if not report.is_final:
        start = command_pb2.StartLaunch(
            job_id=message.job_id,
            scheduled_at_unix_ms=message.scheduled_at_unix_ms,
            attempt=message.attempt,
            started_unix_ms=message.started_unix_ms,
            task_id=message.task_id,
        )
        return command_pb2.Command(start_launch=start)
    finish = command_pb2.FinishLaunch(
        job_id=message.job_id,
        scheduled_at_unix_ms=message.scheduled_at_unix_ms,
        attempt=message.attempt,
        state=message.state,
        reason=message.reason,
        started_unix_ms=message.started_unix_ms,
        finished_unix_ms=message.finished_unix_ms,
        exit_status=message.exit_status,
        output=message.output,
        task_id=message.task_id,
        retry_at_unix_ms=retry_at_ms,
    )
    return command_pb2.Command(finish_launch=finish)


def decline(report: Report, next_worker: str) -> command_pb2.Command:
    """Build the command that records a worker's refusal to start an attempt.

    The launch moves to `next_worker`, or waits if that is empty.
    """
    message = report.message
    declined = command_pb2.DeclineLaunch(
        job_id=message.job_id,
        scheduled_at_unix_ms=message.scheduled_at_unix_ms,
        attempt=message.attempt,
        next_worker=next_worker,
        reason=f"{report.node_id} declined: {message.reason or 'no reason given'}",
    )
    return command_pb2.Command(decline_launch=declined)


def take_back(launch: Launch, reason: str, next_worker: str) -> command_pb2.Command:
    """Build the command that declines an attempt for a worker that is gone, and never received it."""
    declined = command_pb2.DeclineLaunch(
        job_id=launch.job_id,
        scheduled_at_unix_ms=launch.scheduled_at_ms,
        attempt=launch.attempt,
        next_worker=next_worker,
        reason=f"{reason}, and never received the dispatch",
        is_undelivered=True,
    )
    return command_pb2.Command(decline_launch=declined)


def assign(launch: Launch, worker: str) -> command_pb2.Command:
    """Build the command that assigns the next attempt to a worker."""
    assigned = command_pb2.AssignLaunch(
        job_id=launch.job_id, scheduled_at_unix_ms=launch.scheduled_at_ms, attempt=launch.attempt, worker=worker
    )
    return command_pb2.Command(assign_launch=assigned)


def lose(launch: Launch, reason: str, next_worker: str = "", retry_at_ms: int = 0) -> command_pb2.Command:
    """Build the command that declares an attempt lost, or gives up on a launch that is waiting for a worker.

    Without a next worker or a retry time, the launch ends.
    """
    lost = command_pb2.LoseLaunch(
        job_id=launch.job_id,
        scheduled_at_unix_ms=launch.scheduled_at_ms,
        attempt=launch.attempt,
        next_worker=next_worker,
        reason=reason,
        retry_at_unix_ms=retry_at_ms,
    )
    return command_pb2.Command(lose_launch=lost)


def cancel(launch: Launch, reason: str) -> command_pb2.Command:
    """Build the command that cancels a launch."""
    job_id, scheduled_at_ms = launch.key
    cancelled = command_pb2.CancelLaunch(job_id=job_id, scheduled_at_unix_ms=scheduled_at_ms, reason=reason)
    return command_pb2.Command(cancel_launch=cancelled)
