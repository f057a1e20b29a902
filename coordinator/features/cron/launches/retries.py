"""Retry policies: decide whether and when to retry an attempt.

    how the attempt ended                      never   on_lost           on_failure
    declined by its worker                     (always reassigned; does not count as an attempt)
    lost before its start was confirmed        ends    at once           at once
    lost after its start was confirmed         ends    after backoff     after backoff
    stopped by a shutdown (LOST)               ends    after backoff     after backoff
    FAILED, TIMED_OUT                          ends    ends              after backoff
    SUCCEEDED, CANCELLED                       ends    ends              ends

A cancelled launch is never retried, and no launch exceeds `attempts_max`. The exception is a launch whose task
outlives its worker. It is always continued, because the next attempt only waits for that same task, and ending the
launch would let the job overlap itself.

The backoff after the n-th counted attempt is `retry_backoff_s * 2**(n-1)`, at most `retry_backoff_s_max`, times 0.9
to 1.1 to spread out jobs that failed together. The factor is a hash of the launch token, so all leaders agree on it.
"""

from __future__ import annotations

from coordinator.common.model import HASH_SPACE, WallMs, key_hash
from coordinator.common.model.cron import CronJob, CronJobSpec, Launch, LaunchState, RetryPolicy
from coordinator.common.runtime.backoff import backoff_s

JITTER_FRACTION = 0.1
"""Maximum jitter, as a fraction of the retry delay."""
_FAILURES = (LaunchState.FAILED, LaunchState.TIMED_OUT)


def should_retry_loss(spec: CronJobSpec, launch: Launch) -> bool:
    """Return whether to retry if the current attempt is lost."""
    return spec.retry is not RetryPolicy.NEVER and _has_attempts_left(spec, launch)


def survives_loss(spec: CronJobSpec) -> bool:
    """Return whether the job retries after losing its first worker."""
    return spec.retry is not RetryPolicy.NEVER and spec.attempts_max > 1


def waits_for_task(spec: CronJobSpec, launch: Launch) -> bool:
    """Return whether the launch's work is a task, which goes on whatever happens to the worker that waits for it."""
    return bool(spec.task) and not spec.fan_out and not launch.cancel_reason


def should_retry_result(spec: CronJobSpec, launch: Launch, state: LaunchState) -> bool:
    """Return whether to retry an attempt that ended in `state`."""
    if state is LaunchState.LOST:
        return waits_for_task(spec, launch) or should_retry_loss(spec, launch)
    return spec.retry is RetryPolicy.ON_FAILURE and state in _FAILURES and _has_attempts_left(spec, launch)


def attempts_exhausted(spec: CronJobSpec, launch: Launch) -> bool:
    """Return whether retries are enabled but `attempts_max` has been reached."""
    return spec.retry is not RetryPolicy.NEVER and launch.attempts_counted >= spec.attempts_max


def retry_delay_ms(spec: CronJobSpec, launch: Launch) -> int:
    """Return the backoff after the current attempt, at least 1 ms."""
    delay_s = backoff_s(launch.attempts_counted, spec.retry_backoff_s, spec.retry_backoff_s_max)
    token = f"{launch.job_id}/{launch.scheduled_at_ms}/{launch.attempt}"
    fraction = key_hash(token) / HASH_SPACE
    return max(1, round(delay_s * 1_000 * (1 - JITTER_FRACTION + 2 * JITTER_FRACTION * fraction)))


def retry_at_ms(spec: CronJobSpec, launch: Launch, wall: WallMs) -> WallMs:
    """Return the earliest retry time for an attempt that ends now."""
    return WallMs(wall + retry_delay_ms(spec, launch))


def wait_left_ms(job: CronJob | None, launch: Launch, wall: WallMs) -> int:
    """Return the milliseconds until a launch may start (`not_before_ms`), or 0 if it may start now.

    For a retry, the result is capped at one backoff delay, in case the wall clock stepped back.
    """
    left_ms = max(0, launch.not_before_ms - wall)
    return min(left_ms, retry_delay_ms(job.spec, launch)) if job is not None and launch.attempt else left_ms


def _has_attempts_left(spec: CronJobSpec, launch: Launch) -> bool:
    return launch.attempts_counted < spec.attempts_max and not launch.cancel_reason
