"""Command handlers for the launch lifecycle.

Invariant: a job's scheduled times are decided in ascending order, each exactly once. A CommitLaunch or RecordNoLaunch
at or below the `decided_until` watermark is refused; otherwise it advances the watermark. A CommitLaunch inside a
skipped interval (skipped.py) is refused. So is a decision made before the latest interval was closed, because it could
jump over times, unless it concerns a time that was already closed. Manual launches do not affect the watermark.
Only a clock that was set back makes the watermark go back (rewind.py).

A run's fencing token is (job, scheduled time, attempt). Reports for another attempt or an abandoned one are refused.

    (new)        -> COMMITTED    CommitLaunch with a worker: attempt 1
                 -> WAITING      CommitLaunch without a worker: attempt 0
                 -> MISSED, SKIPPED    RecordNoLaunch
    WAITING      -> COMMITTED    AssignLaunch: the next attempt
                 -> CANCELLED    CancelLaunch, or a pause before the first attempt
                 -> MISSED, or the last attempt's result    LoseLaunch: no worker is available
    COMMITTED    -> RUNNING      StartLaunch
                 -> COMMITTED, WAITING, CANCELLED    DeclineLaunch
    RUNNING      -> (unchanged, with a task_id)    StartLaunch
    COMMITTED,   -> SUCCEEDED, FAILED, TIMED_OUT, CANCELLED, LOST    FinishLaunch
    RUNNING      -> WAITING      FinishLaunch or LoseLaunch with a retry time
                 -> COMMITTED    LoseLaunch with a worker for the next attempt
                 -> LOST         LoseLaunch
                 -> (unchanged, with a cancel_reason)    CancelLaunch

A launch with a `cancel_reason` is never retried. A declined attempt is known not to have started. It uses up an attempt
number, but is not added to `earlier_attempts` and does not count against the retry policy.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cluster import ON_HOLD, ON_HOLD_ADVICE
from coordinator.common.model.cron import CronJob, Launch, LaunchAttempt, LaunchState, LaunchTrigger
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.features.cron.launches.job_workers import is_gone
from coordinator.features.cron.launches.retries import should_retry_loss
from coordinator.features.cron.machine.rewind import launch_time_ms
from coordinator.features.cron.machine.skipped import move_watermark, pause_reason
from coordinator.features.cron.machine.tables import (
    LAUNCH_TIMES,
    LAUNCHES,
    job_of_launch,
    put_job,
    put_launch,
    require_job,
)
from coordinator.features.cron.scheduler.overlap import OverlapAction, evaluate_overlap

OUTPUT_BYTES_MAX = 64 * 1024
"""Maximum bytes of a run's output that the masters store. They keep the tail, regardless of the worker's limit."""
AHEAD_MS_MAX = 5_000
"""How far a scheduled time may be ahead of the Raft log's time when it is launched, or recorded as not launched.

Leaders commit at most 1 s ahead. But a proposal from a leader with a fast clock can reach its successor, and would move
the job's `decided_until_ms` past times that have not come yet.
"""
RECORDS_MAX = 100
"""Maximum length of `RecordNoLaunch.earlier_unix_ms`. Each record takes up to 0.1 ms to apply."""
_RUN_RESULTS = (LaunchState.SUCCEEDED, LaunchState.FAILED, LaunchState.TIMED_OUT, LaunchState.CANCELLED)
_RETRIED_RESULTS = (LaunchState.FAILED, LaunchState.TIMED_OUT, LaunchState.LOST)


def _format_time(time_ms: int) -> str:
    # Avoid the local time zone and locale: the event log must be identical on every master.
    seconds = time_ms % 86_400_000 // 1000
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}Z"


def _require_undecided(draft: Draft, command: command_pb2.CommitLaunch | command_pb2.RecordNoLaunch) -> CronJob:
    job, scheduled_at_ms = require_job(draft, command.job_id), command.scheduled_at_unix_ms
    first_ms = scheduled_at_ms
    if isinstance(command, command_pb2.RecordNoLaunch) and command.earlier_unix_ms:
        first_ms = command.earlier_unix_ms[0]
    subject = f"job {job.id} at {_format_time(first_ms)}"
    if first_ms <= job.decided_until_ms:
        raise Refused(RefusalReason.STALE, f"{subject} has been decided already")
    if scheduled_at_ms > draft.time_ms + AHEAD_MS_MAX:
        raise Refused(RefusalReason.INVALID, f"{subject} is too far in the future; the proposer's clock was fast")
    known_ms = command.closed_until_unix_ms
    if command.HasField("closed_until_unix_ms") and known_ms < min(scheduled_at_ms, job.closed_until_ms):
        raise Refused(RefusalReason.STALE, f"{subject} was decided before the job was resumed or rescheduled")
    return job


def _check_overlap(draft: Draft, job: CronJob) -> str:
    """Return the reason to show while a manual launch waits. Raises Refused if the overlap policy skips it.

    The check runs in the state machine so that concurrent triggers see each other.
    """
    launches = (LAUNCHES.of(draft)[(job.id, time_ms)] for time_ms in LAUNCH_TIMES.of(draft).get(job.id, ()))
    result = evaluate_overlap(job.spec, [launch for launch in launches if not launch.state.has_ended])
    if result.action is OverlapAction.SKIP:
        raise Refused(
            RefusalReason.PRECONDITION,
            f'job {job.id} was not triggered (overlap = "{job.spec.overlap.name.lower()}"): {result.reason}; '
            "try again later, or use --force",
            is_busy=draft.cluster_version >= 2,  # The result is stored, and logs of version 1 replay without this.
        )
    return result.reason or "waiting for a free worker slot"


def commit_launch(draft: Draft, command: command_pb2.CommitLaunch) -> None:
    """Create a launch: COMMITTED if the command names a worker, otherwise WAITING."""
    if command.worker:
        draft.node(command.worker)
    reason = command.reason
    if command.trigger == LaunchTrigger.MANUAL.value:
        job = require_job(draft, command.job_id)
        if command.check_overlap:
            reason = _check_overlap(draft, job)
        if draft.settings.is_on_hold:
            raise Refused(RefusalReason.PRECONDITION, f"job {job.id} is not launched: {ON_HOLD}; {ON_HOLD_ADVICE}")
        scheduled_at_ms = command.scheduled_at_unix_ms or draft.time_ms
        # Scheduled times are whole seconds. Avoid those so that manual and scheduled launch keys never collide.
        while scheduled_at_ms % 1_000 == 0 or (job.id, WallMs(scheduled_at_ms)) in LAUNCHES.of(draft):
            scheduled_at_ms += 1
        due_ms = command.due_unix_ms or draft.time_ms
    else:
        scheduled_at_ms = command.scheduled_at_unix_ms
        due_ms = command.due_unix_ms or scheduled_at_ms
        job = _require_undecided(draft, command)
        if job.paused or draft.settings.is_cron_stopped:
            raise Refused(RefusalReason.PRECONDITION, f"job {job.id} is paused")
        if scheduled_at_ms <= job.closed_until_ms:
            when = _format_time(scheduled_at_ms)
            raise Refused(
                RefusalReason.STALE, f"job {job.id} at {when} is not launched: {job.skipped_intervals[-1].reason}"
            )
        put_job(draft, move_watermark(job, WallMs(scheduled_at_ms)))
        scheduled_at_ms = launch_time_ms(job, scheduled_at_ms)
        while (job.id, WallMs(scheduled_at_ms)) in LAUNCHES.of(draft):  # A manual launch may have that key.
            scheduled_at_ms += 1
    draft.scheduled_at_ms = scheduled_at_ms
    waiting = Launch(
        job_id=job.id,
        scheduled_at_ms=WallMs(scheduled_at_ms),
        attempt=0,
        state=LaunchState.WAITING,
        trigger=LaunchTrigger(command.trigger or LaunchTrigger.SCHEDULE.value),
        reason=reason,
        committed_ms=draft.time_ms,
        cause=draft.cause,
        due_ms=WallMs(due_ms),
        not_before_ms=WallMs(command.not_before_unix_ms),
    )
    put_launch(draft, _next_attempt(draft, waiting, command.worker) if command.worker else waiting)


def _next_attempt(draft: Draft, launch: Launch, worker: str, reason: str = "") -> Launch:
    """Return the launch with its next attempt committed to a worker. Raises Refused if the worker is unknown."""
    draft.node(worker)
    committed = replace(
        launch,
        attempt=launch.attempt + 1,
        worker=worker,
        state=LaunchState.COMMITTED,
        reason=reason,
        not_before_ms=WallMs(0),
    )
    # This is stored with the attempt, so that its worker and every leader agree on it even if the job is edited.
    spec = job_of_launch(draft, launch.job_id).spec
    outlasts_lease = draft.cluster_version >= 2 and not should_retry_loss(spec, committed)
    return replace(committed, timeout_without_lease_s=spec.timeout_s if outlasts_lease else 0.0)


def assign_launch(draft: Draft, command: command_pb2.AssignLaunch) -> None:
    """Assign the next attempt of a WAITING launch to a worker."""
    launch = _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, command.attempt)
    if launch.state is not LaunchState.WAITING:
        raise Refused(RefusalReason.STALE, f"{_describe(launch)} is {launch.state.name.lower()}, not waiting")
    put_launch(draft, _next_attempt(draft, launch, command.worker))


def cancel_launch(draft: Draft, command: command_pb2.CancelLaunch) -> None:
    """Cancel a WAITING launch, or mark a dispatched one to be stopped."""
    launch = LAUNCHES.of(draft).get((command.job_id, WallMs(command.scheduled_at_unix_ms)))
    if launch is None or launch.state.has_ended:
        _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, 0)  # Raises NOT_FOUND or STALE.
        return
    reason = command.reason or "cancelled"
    if launch.state is LaunchState.WAITING:
        _cancel_waiting(draft, launch, reason)
    elif not launch.cancel_reason:
        put_launch(draft, replace(launch, cancel_reason=reason))
        when = _format_time(launch.scheduled_at_ms)
        draft.record("launch", launch.job_id, f"cancelling the launch at {when} on {launch.worker}: {reason}")


def cancel_unstarted(draft: Draft, job_id: str, reason: str) -> None:
    """Cancel the job's scheduled launches that wait for their first attempt.

    Only its worker knows whether a dispatched launch has started, so the leader asks it (launches/tracker.py).
    """
    for scheduled_at_ms in LAUNCH_TIMES.of(draft).get(job_id, ()):
        launch = LAUNCHES.of(draft)[(job_id, scheduled_at_ms)]
        # Cluster version 1 took the log's time as proof that a launch had not started. Its logs must replay as before.
        is_early = draft.cluster_version < 2 and launch.due_ms > draft.time_ms
        if launch.state is LaunchState.WAITING and (is_early or _is_first_scheduled_attempt(launch)):
            _cancel_waiting(draft, launch, reason)
        elif launch.state is LaunchState.COMMITTED and is_early and not launch.cancel_reason:
            put_launch(draft, replace(launch, cancel_reason=reason))


def _is_first_scheduled_attempt(launch: Launch) -> bool:
    return not launch.earlier_attempts and launch.trigger is LaunchTrigger.SCHEDULE


def _cancel_waiting(draft: Draft, launch: Launch, reason: str) -> None:
    ended = _end_waiting(draft, launch, reason)
    put_launch(draft, replace(ended, state=LaunchState.CANCELLED, cancel_reason=reason))
    draft.record("launch", launch.job_id, f"cancelled at {_format_time(launch.scheduled_at_ms)}: {reason}")


def record_no_launch(draft: Draft, command: command_pb2.RecordNoLaunch) -> None:
    """Record scheduled times as MISSED or SKIPPED."""
    job = _require_undecided(draft, command)
    times = [WallMs(time_ms) for time_ms in (*command.earlier_unix_ms, command.scheduled_at_unix_ms)]
    if len(times) > RECORDS_MAX + 1 or any(first >= second for first, second in pairwise(times)):
        raise Refused(RefusalReason.INVALID, f"job {job.id}: {len(times)} times to record, too many or not ascending")
    if command.state not in (LaunchState.MISSED.value, LaunchState.SKIPPED.value):
        raise Refused(RefusalReason.INVALID, f"job {job.id}: state {command.state} is neither MISSED nor SKIPPED")
    state = LaunchState(command.state)
    put_job(draft, move_watermark(job, times[-1]))
    for scheduled_at_ms in times:
        if (job.id, scheduled_at_ms) in LAUNCHES.of(draft):
            continue
        put_launch(
            draft,
            Launch(
                job_id=job.id,
                scheduled_at_ms=scheduled_at_ms,
                attempt=0,
                state=state,
                reason=command.reason,
                committed_ms=draft.time_ms,
                finished_ms=draft.time_ms,
                cause=draft.cause,
            ),
        )
    earlier = f" and {len(times) - 1} earlier times since {_format_time(times[0])}" if len(times) > 1 else ""
    draft.record("launch", job.id, f"{state.name.lower()} at {_format_time(times[-1])}{earlier}: {command.reason}")


def _require_attempt(draft: Draft, job_id: str, scheduled_at_ms: int, attempt: int) -> Launch:
    launch = LAUNCHES.of(draft).get((job_id, WallMs(scheduled_at_ms)))
    if launch is None:
        raise Refused(
            RefusalReason.NOT_FOUND, f"there is no launch of job {job_id!r} at {_format_time(scheduled_at_ms)}"
        )
    if launch.state.has_ended:
        raise Refused(
            RefusalReason.STALE,
            f"the launch of {job_id} at {_format_time(scheduled_at_ms)} has ended ({launch.state.name.lower()})",
        )
    if launch.attempt != attempt:
        raise Refused(
            RefusalReason.STALE,
            f"the launch of {job_id} at {_format_time(scheduled_at_ms)} is at attempt {launch.attempt}, not {attempt}",
        )
    return launch


def _describe(launch: Launch) -> str:
    return f"the launch of {launch.job_id} at {_format_time(launch.scheduled_at_ms)}"


def _task_id(draft: Draft, launch: Launch, reported_id: str) -> str:
    """Return the task id to store. All attempts of a launch share one task, and cluster version 2 stores none."""
    return reported_id if reported_id and draft.cluster_version >= 3 else launch.task_id


def start_launch(draft: Draft, command: command_pb2.StartLaunch) -> None:
    """Mark an attempt as RUNNING."""
    launch = _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, command.attempt)
    _refuse_waiting(launch)
    put_launch(
        draft,
        replace(
            launch,
            state=LaunchState.RUNNING,
            reason="",
            started_ms=WallMs(command.started_unix_ms or draft.time_ms),
            task_id=_task_id(draft, launch, command.task_id),
        ),
    )


def finish_launch(draft: Draft, command: command_pb2.FinishLaunch) -> None:
    """Record an attempt's result, and end the launch or schedule a retry."""
    launch = _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, command.attempt)
    _refuse_waiting(launch)
    results = (*_RUN_RESULTS, LaunchState.LOST) if draft.cluster_version >= 2 else _RUN_RESULTS
    if command.state not in {state.value for state in results}:
        raise Refused(RefusalReason.INVALID, f"invalid terminal launch state: {command.state}")
    state = LaunchState(command.state)
    ended = replace(
        launch,
        state=state,
        reason=command.reason,
        started_ms=WallMs(command.started_unix_ms or launch.started_ms),
        finished_ms=WallMs(command.finished_unix_ms or draft.time_ms),
        exit_status=command.exit_status,
        output=command.output[-OUTPUT_BYTES_MAX:],
        task_id=_task_id(draft, launch, command.task_id),
    )
    will_retry = bool(command.retry_at_unix_ms) and not launch.cancel_reason
    if will_retry and state not in _RETRIED_RESULTS:
        raise Refused(RefusalReason.INVALID, f"cannot retry {_describe(launch)}: it ended as {state.name.lower()}")
    put_launch(draft, _wait_for_retry(ended, command.retry_at_unix_ms) if will_retry else ended)
    if state is not LaunchState.SUCCEEDED:
        draft.record(
            "launch",
            launch.job_id,
            f"{state.name.lower()} at {_format_time(launch.scheduled_at_ms)} on {launch.worker}: "
            f"{command.reason or f'exit status {command.exit_status}'}{_retry_suffix(ended, will_retry)}",
        )


def lose_launch(draft: Draft, command: command_pb2.LoseLaunch) -> None:
    """Record a lost attempt, or end a WAITING launch that found no worker."""
    launch = _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, command.attempt)
    when = _format_time(launch.scheduled_at_ms)
    if launch.state is LaunchState.WAITING:
        _abandon_waiting(draft, launch, command.reason)
        return
    lost = replace(launch, state=LaunchState.LOST, reason=command.reason, finished_ms=draft.time_ms)
    if command.next_worker and not launch.cancel_reason:
        put_launch(draft, _next_attempt(draft, _wait_for_retry(lost, 0), command.next_worker, command.reason))
        suffix = f"; attempt {launch.attempt + 1} on {command.next_worker}"
    else:
        will_retry = bool(command.retry_at_unix_ms) and not launch.cancel_reason
        put_launch(draft, _wait_for_retry(lost, command.retry_at_unix_ms) if will_retry else lost)
        suffix = _retry_suffix(lost, will_retry)
    message = f"attempt {launch.attempt} at {when} lost on {launch.worker}: {command.reason}"
    draft.record("launch", launch.job_id, f"{message}{suffix}")


def decline_launch(draft: Draft, command: command_pb2.DeclineLaunch) -> None:
    """Reassign a declined launch or return it to WAITING. End it if it was cancelled or paused meanwhile."""
    launch = _require_attempt(draft, command.job_id, command.scheduled_at_unix_ms, command.attempt)
    if launch.state is not LaunchState.COMMITTED:
        raise Refused(RefusalReason.STALE, f"{_describe(launch)} is {launch.state.name.lower()}: it cannot be declined")
    if command.is_undelivered and not is_gone(draft.nodes.get(launch.worker)):
        raise Refused(RefusalReason.STALE, f"{launch.worker} is back, and may have received {_describe(launch)}")
    declined = replace(launch, worker="", state=LaunchState.WAITING, reason=command.reason)
    pause = pause_reason(draft.settings, job_of_launch(draft, launch.job_id))
    if launch.cancel_reason:
        reason = launch.cancel_reason
        ended = replace(declined, state=LaunchState.CANCELLED, reason=reason, finished_ms=draft.time_ms)
        put_launch(draft, ended)
        draft.record("launch", launch.job_id, f"cancelled at {_format_time(launch.scheduled_at_ms)}: {reason}")
    elif pause and _is_first_scheduled_attempt(declined):
        _cancel_waiting(draft, declined, pause)
    elif command.next_worker:
        put_launch(draft, _next_attempt(draft, launch, command.next_worker, command.reason))
    else:
        put_launch(draft, declined)


def _refuse_waiting(launch: Launch) -> None:
    if launch.state is LaunchState.WAITING:
        raise Refused(RefusalReason.STALE, f"attempt {launch.attempt} of {_describe(launch)} was abandoned")


def _retry_suffix(ended: Launch, will_retry: bool) -> str:
    return f"; retrying as attempt {ended.attempt + 1}" if will_retry else ""


def _wait_for_retry(ended: Launch, retry_at_unix_ms: int) -> Launch:
    """Archive the ended attempt and return the launch as WAITING. Its output is kept until the retry ends."""
    attempt = LaunchAttempt(
        attempt=ended.attempt,
        worker=ended.worker,
        state=ended.state,
        reason=ended.reason,
        started_ms=ended.started_ms,
        finished_ms=ended.finished_ms,
        exit_status=ended.exit_status,
    )
    return replace(
        ended,
        worker="",
        state=LaunchState.WAITING,
        started_ms=WallMs(0),
        finished_ms=WallMs(0),
        exit_status=0,
        not_before_ms=WallMs(retry_at_unix_ms),
        earlier_attempts=(*ended.earlier_attempts, attempt),
    )


def _abandon_waiting(draft: Draft, launch: Launch, reason: str) -> None:
    """End a WAITING launch that no worker can run, and log an event."""
    ended = _end_waiting(draft, launch, reason)
    put_launch(draft, ended)
    draft.record(
        "launch", launch.job_id, f"{ended.state.name.lower()} at {_format_time(launch.scheduled_at_ms)}: {reason}"
    )


def _end_waiting(draft: Draft, launch: Launch, reason: str) -> Launch:
    """Return the launch ended with its last attempt's result, or as MISSED if it had no attempt."""
    if not launch.earlier_attempts:
        return replace(
            launch, state=LaunchState.MISSED, reason=reason, finished_ms=draft.time_ms, not_before_ms=WallMs(0)
        )
    last = launch.earlier_attempts[-1]
    return replace(
        launch,
        attempt=last.attempt,
        worker=last.worker,
        state=last.state,
        reason=f"{last.reason or f'exit status {last.exit_status}'}; {reason}",
        started_ms=last.started_ms,
        finished_ms=last.finished_ms,
        exit_status=last.exit_status,
        not_before_ms=WallMs(0),
        earlier_attempts=launch.earlier_attempts[:-1],
    )
