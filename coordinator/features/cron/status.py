"""Cron's share of the cluster status, the worker list, drain checks and `/health`. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import FAILURE_STATES, Launch, LaunchState
from coordinator.common.model.formatting import format_duration, format_names
from coordinator.common.model.problem import name_subjects
from coordinator.common.schedule.parser import format_wall
from coordinator.core.machine.state import State
from coordinator.core.placement.projection import is_draining
from coordinator.core.serving import Problem
from coordinator.features.cron.launches.job_workers import WorkerSelector, missing_worker_reason, selector_of
from coordinator.features.cron.machine.tables import JOBS, LAUNCH_COUNTS, LAUNCH_TIMES, LAUNCHES

TIME_AHEAD_MS = 5_000
"""How far the Raft log's time must be ahead of the wall clock for the status to warn, in milliseconds.

Log time never decreases, so such a gap means that a clock was set back.
"""


def problems(state: State, now_ms: WallMs) -> list[Problem]:
    """Return warnings about unowned and failing jobs, blocked drains, and schedules that cannot launch."""
    found = []
    orphans = sorted(job.id for job in JOBS.of(state).values() if not job.owner)
    if orphans:
        have = "job has" if len(orphans) == 1 else "jobs have"
        reason = missing_worker_reason(state, JOBS.of(state)[orphans[0]])
        advice = f"for {orphans[0]}, {reason}; start one" if reason else "start a worker with the required labels"
        text = f"{len(orphans)} cron {have} no owner: {format_names(orphans)}; {advice}"
        found.append(Problem(text, subjects=name_subjects("cron_job", orphans)))
    found += _blocked_drains(state)
    failed = failing_jobs(state)
    if failed:
        text = (
            f"cron jobs whose latest run did not succeed: {format_names(failed)}; see `clusterctl cron history "
            f"{failed[0]}`, fix the cause, and run `clusterctl cron trigger {failed[0]}`"
        )
        found.append(Problem(text, subjects=name_subjects("cron_job", failed)))
    if JOBS.of(state) and state.time_ms - now_ms > TIME_AHEAD_MS:
        text = (
            f"a leader's wall clock had reached {format_wall(state.time_ms)}, which is "
            f"{format_duration((state.time_ms - now_ms) / 1_000)} ahead; check the masters' clocks. Until then, cron "
            "jobs may repeat times that they have run, and do not catch up"
        )
        found.append(Problem(text))
    if state.settings.cron_paused:
        found.append(Problem("all cron schedules are paused; resume them with `clusterctl cron resume --all`"))
    return found


def drain_problems(state: State, node_id: str) -> list[str]:
    """Return a problem for each selector with which the worker's jobs would have no other owner."""
    owned: defaultdict[WorkerSelector, list[str]] = defaultdict(list)
    for job in JOBS.of(state).values():
        if job.owner == node_id and not job.machine:  # A machine's copy of a job leaves with the machine.
            owned[selector_of(state, job)].append(job.id)
    others = [node for node in state.nodes.values() if node.id != node_id]
    successors = [node for node in others if node.may_run_jobs and not is_draining(node)]
    found = []
    for selector, job_ids in sorted(owned.items()):
        if any(map(selector.matches, successors)):
            continue
        successor = f"a worker with the labels {selector.describe_labels()}" if selector.labels else "a worker"
        found.append(
            f"no other worker can own these cron jobs of {node_id}: {format_names(sorted(job_ids))}; "
            f"start {successor}, or change or delete the jobs"
        )
    return found


def _blocked_drains(state: State) -> list[Problem]:
    """Return a warning for each drain that cannot end. Its jobs have lost their last successor since it began."""
    owners = {job.owner for job in JOBS.of(state).values()}
    draining = sorted(node.id for node in state.nodes.values() if node.drain_requested and node.id in owners)
    return [
        Problem(f"the drain of {name} cannot end: {reason}", subjects=name_subjects("worker", [name]))
        for name in draining
        for reason in drain_problems(state, name)
    ]


def fill_status(response: cluster_pb2.GetStatusResponse, state: State) -> None:
    """Set the job and launch counts."""
    response.jobs = len(JOBS.of(state))
    response.jobs_without_owner = sum(not job.owner for job in JOBS.of(state).values())
    response.launches_in_progress = sum(count for at, count in LAUNCH_COUNTS.of(state).items() if not at.has_ended)


def fill_nodes(views: Sequence[cluster_pb2.NodeView], state: State) -> None:
    """Set the number of jobs that each worker owns. A drain does not wait for its machine's copies, which stay."""
    draining = {node.id for node in state.nodes.values() if node.drain_requested}
    owned = Counter(job.owner for job in JOBS.of(state).values() if not (job.machine and job.owner in draining))
    for view in views:
        view.jobs = owned[view.node.id]


def health(state: State) -> dict[str, dict[str, int]]:
    """Count the jobs that have an owner, and those of them that are not failing."""
    owned = {job.id for job in JOBS.of(state).values() if job.owner}
    return {"loops": {"running": len(owned), "healthy": len(owned.difference(failing_jobs(state)))}}


def failing_jobs(state: State) -> list[str]:
    """Return the sorted ids of the unpaused jobs whose latest run failed, timed out or was lost."""
    unpaused = (job.id for job in JOBS.of(state).values() if not job.paused)
    return sorted(job_id for job_id in unpaused if failed_launch(state, job_id))


def failed_launch(state: State, job_id: str) -> Launch | None:
    """Return the job's latest run unless that succeeded. A time that was skipped, missed or cancelled is no run."""
    for scheduled_at_ms in reversed(LAUNCH_TIMES.of(state).get(job_id, ())):
        launch = LAUNCHES.of(state)[(job_id, scheduled_at_ms)]
        if launch.state is LaunchState.SUCCEEDED:
            return None
        if launch.state in FAILURE_STATES:
            return launch
    return None
