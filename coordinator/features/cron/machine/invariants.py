"""Invariants of cron's tables. Tests check them after every command."""

from __future__ import annotations

from itertools import pairwise

from coordinator.common.model.cron import LaunchState
from coordinator.core.machine.state import State
from coordinator.features.cron.machine.skipped import SKIPPED_INTERVALS_MAX
from coordinator.features.cron.machine.tables import DELETED_JOBS, JOBS, LAUNCH_TIMES, LAUNCHES, MACHINE_JOBS


def validate(state: State) -> None:
    """Assert the invariants of jobs and launches."""
    for (job_id, _), launch in LAUNCHES.of(state).items():
        assert (job_id in JOBS.of(state)) != (job_id in DELETED_JOBS.of(state)), f"launch of unknown job {job_id}"
        if launch.state is LaunchState.WAITING:
            assert not launch.worker, f"{launch.key} waits and has a worker"
            assert not launch.cancel_reason, f"{launch.key} waits although it was cancelled"
        else:
            # The worker may be unknown: an attempt stays open from its worker's removal until the leader ends it.
            assert launch.state.has_ended or launch.worker, f"{launch.key} runs on no worker"
        attempts = [attempt.attempt for attempt in launch.earlier_attempts]
        latest = launch.attempt if launch.state is LaunchState.WAITING else launch.attempt - 1
        # Attempts that were declined are left out.
        is_ascending = attempts == sorted({attempt for attempt in attempts if 1 <= attempt <= latest})
        assert is_ascending, f"{launch.key} is at {launch.attempt} after {attempts}"
    for job_id in DELETED_JOBS.of(state):
        assert job_id in LAUNCH_TIMES.of(state), f"deleted job {job_id} has no launch left"
    for job in JOBS.of(state).values():
        assert job.id not in MACHINE_JOBS.of(state), f"{job.id} is defined twice"
        assert not job.parent or job.parent in MACHINE_JOBS.of(state), f"{job.id} is a copy of an unknown job"
        assert not job.owner or job.owner in state.nodes, f"{job.id} is owned by {job.owner}, which is unknown"
        ends = [job.decided_until_ms, *(interval.until_ms for interval in job.skipped_intervals)]
        assert all(first < second for first, second in pairwise(ends)), (
            f"skipped intervals of {job.id} are out of order: {ends}"
        )
        assert len(job.skipped_intervals) <= SKIPPED_INTERVALS_MAX, (
            f"{job.id} has too many skipped intervals: {len(job.skipped_intervals)}"
        )


def validate_step(before: State, after: State) -> None:
    """Assert that no job's `decided_until_ms` or `closed_until_ms` decreased, unless the clock was set back."""
    for job_id, job in JOBS.of(after).items():
        earlier = JOBS.of(before).get(job_id)
        if earlier is not None and job.rewinds > earlier.rewinds:
            continue
        assert earlier is None or job.decided_until_ms >= earlier.decided_until_ms, (
            f"decided_until_ms of {job_id} decreased"
        )
        assert earlier is None or job.closed_until_ms >= earlier.closed_until_ms, (
            f"closed_until_ms of {job_id} decreased"
        )
