"""Cron's replicated tables, and the write functions that maintain their indexes and retention."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace

from coordinator.api.v1.catalog_pb2 import Loop
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJob, Launch, LaunchState
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Index, Table
from coordinator.features.cron.codec import (
    job_from_proto,
    job_to_proto,
    launch_from_proto,
    launch_to_proto,
    loop_to_proto,
)

LAUNCHES_PRUNED_AT_ONCE_MAX = 100
"""Maximum number of old launches that one `put_launch` deletes from a job's history.

This bounds the cost of a command after retention is shortened. Later commands prune the rest.
"""

LaunchKey = tuple[str, WallMs]
"""(job id, scheduled time): the identity of a launch."""


class JobChanged(RowChanged[CronJob]):
    """A job was created, updated or deleted."""


class IdleJobChanged(RowChanged[CronJob]):
    """A row that launches nothing changed, in MACHINE_JOBS or DELETED_JOBS."""


class LaunchChanged(RowChanged[Launch]):
    """A launch was created or updated. Pruning emits no event, so `after` is never None."""

    after: Launch


def _launch_times(state: State) -> dict[str, tuple[WallMs, ...]]:
    times: dict[str, list[WallMs]] = {}
    for job_id, time_ms in LAUNCHES.of(state):
        times.setdefault(job_id, []).append(time_ms)
    return {job_id: tuple(of_job) for job_id, of_job in times.items()}


def _sorted_launch_keys(state: State) -> Iterator[LaunchKey]:
    times = LAUNCH_TIMES.of(state)
    return ((job_id, time_ms) for job_id, of_job in times.items() for time_ms in of_job)


def _unfinished(state: State) -> dict[LaunchKey, None]:
    return {key: None for key, launch in LAUNCHES.of(state).items() if not launch.state.has_ended}


def _loops(state: State) -> dict[str, Loop]:
    return {job.id: loop for job in JOBS.of(state).values() if (loop := _loop_of(job))}


def _loop_of(job: CronJob) -> Loop | None:
    return loop_to_proto(job.spec) if job.spec.fan_out and not job.paused else None


JOBS: Table[str, CronJob] = Table("jobs", lambda job: job.id, job_to_proto, job_from_proto, JobChanged)
MACHINE_JOBS: Table[str, CronJob] = Table(
    "machine_jobs", lambda job: job.id, job_to_proto, job_from_proto, IdleJobChanged
)
"""The jobs with `every_machine`. Only their copies in JOBS launch. Invariant: no id is in both tables."""
DELETED_JOBS: Table[str, CronJob] = Table(
    "deleted_jobs", lambda job: job.id, job_to_proto, job_from_proto, IdleJobChanged
)
"""Deleted jobs that still have dispatched launches (deletion.py). Invariant: no id is also in JOBS."""
LAUNCHES: Table[LaunchKey, Launch] = Table(
    "launches", lambda launch: launch.key, launch_to_proto, launch_from_proto, LaunchChanged, _sorted_launch_keys
)
"""Launch history, bounded per job. Launches in progress are always kept."""
LAUNCH_TIMES: Index[str, tuple[WallMs, ...]] = Index("launch_times", _launch_times)
"""Scheduled times of the kept launches, ascending, by job id."""
LAUNCH_COUNTS: Index[LaunchState, int] = Index(
    "launch_counts", lambda state: Counter(launch.state for launch in LAUNCHES.of(state).values())
)
"""Number of kept launches by state. Zero counts are absent."""
UNFINISHED: Index[LaunchKey, None] = Index("unfinished_launches", _unfinished)
"""The keys of the launches that have not ended. A new leader needs them, and has no time to scan the history."""
LOOPS: Index[str, Loop] = Index("loops", _loops)
"""The unpaused *loops*, by job id: cron jobs that run a task for many users."""


def require_job(source: State | Draft, job_id: str) -> CronJob:
    """Return a job. Raises Refused if it does not exist."""
    job = JOBS.of(source).get(job_id)
    if job is None:
        raise Refused(RefusalReason.NOT_FOUND, f"there is no cron job {job_id!r}; see `clusterctl cron list`")
    return job


def find_definition(source: State | Draft, job_id: str) -> CronJob | None:
    """Return a job, also one that runs on every machine."""
    return JOBS.of(source).get(job_id) or MACHINE_JOBS.of(source).get(job_id)


def definitions(state: State) -> dict[str, CronJob]:
    """Return the jobs that somebody has defined, by id. That leaves out the machines' copies."""
    jobs = (*JOBS.of(state).values(), *MACHINE_JOBS.of(state).values())
    return {job.id: job for job in jobs if not job.parent}


def launching_jobs(source: State | Draft, job_id: str) -> list[CronJob]:
    """Return a job or, if it runs on every machine, its copies by id. Raises Refused if it does not exist."""
    if job_id not in MACHINE_JOBS.of(source):
        return [require_job(source, job_id)]
    return sorted((job for job in JOBS.of(source).values() if job.parent == job_id), key=lambda job: job.id)


def unfinished_launches(state: State) -> list[Launch]:
    """Return the launches that have not ended, in key order."""
    launches = LAUNCHES.of(state)
    return [launches[key] for key in UNFINISHED.of(state)]


def job_of_launch(source: State | Draft, job_id: str) -> CronJob:
    """Return the job of a stored launch, even if it has been deleted."""
    return JOBS.of(source).get(job_id) or DELETED_JOBS.of(source)[job_id]


def put_job(draft: Draft, job: CronJob) -> None:
    """Insert or replace a job, and set its `generation` to the current log index if the job changed."""
    if job.generation != draft.index and job != JOBS.of(draft).get(job.id):
        job = replace(job, generation=draft.index)
    JOBS.put(draft, job)
    _index_loop(draft, job.id, _loop_of(job))


def _index_loop(draft: Draft, job_id: str, loop: Loop | None) -> None:
    if loop != (loops := LOOPS.of(draft)).get(job_id):  # A launch must not make a new version of the catalog.
        LOOPS.store(draft, loops.set(job_id, loop) if loop else loops.delete(job_id))


def drop_job(draft: Draft, job: CronJob, kept_ms: Collection[WallMs] = ()) -> None:
    """Delete a job and its launches, except those of the scheduled times `kept_ms`."""
    JOBS.delete(draft, job.id)
    _index_loop(draft, job.id, None)
    if times := LAUNCH_TIMES.of(draft).get(job.id):
        drop_launches(draft, job.id, set(times).difference(kept_ms))


def drop_launches(draft: Draft, job_id: str, times: Collection[WallMs]) -> None:
    """Delete some of a job's launches."""
    for time_ms in times:
        _count(draft, LAUNCHES.of(draft)[(job_id, time_ms)], -1)
        LAUNCHES.store(draft, LAUNCHES.of(draft).delete((job_id, time_ms)))
        _index_unfinished(draft, (job_id, time_ms), is_unfinished=False)
    kept = tuple(sorted(set(LAUNCH_TIMES.of(draft)[job_id]) - set(times)))
    index = LAUNCH_TIMES.of(draft)
    LAUNCH_TIMES.store(draft, index.set(job_id, kept) if kept else index.delete(job_id))


def put_launch(draft: Draft, launch: Launch) -> None:
    """Insert or replace a launch, and prune the job's ended launches that are past retention."""
    before = LAUNCHES.of(draft).get(launch.key)
    if launch == before:
        return
    LAUNCHES.put(draft, launch)
    _count(draft, launch, 1)
    _index_unfinished(draft, launch.key, is_unfinished=not launch.state.has_ended)
    times_before = LAUNCH_TIMES.of(draft).get(launch.job_id, ())
    times = list(times_before)
    if before is None:
        insort(times, launch.scheduled_at_ms)
    else:
        _count(draft, before, -1)
    for _ in range(LAUNCHES_PRUNED_AT_ONCE_MAX):
        if (pruned := _next_to_prune(draft, launch.job_id, times)) is None:
            break
        _count(draft, pruned, -1)
        LAUNCHES.store(draft, LAUNCHES.of(draft).delete(pruned.key))
        del times[bisect_left(times, pruned.scheduled_at_ms)]
    if before is None or len(times) != len(times_before):
        LAUNCH_TIMES.store(draft, LAUNCH_TIMES.of(draft).set(launch.job_id, tuple(times)))


def _count(draft: Draft, launch: Launch, change: int) -> None:
    counts = LAUNCH_COUNTS.of(draft)
    count = counts.get(launch.state, 0) + change
    LAUNCH_COUNTS.store(draft, counts.set(launch.state, count) if count else counts.delete(launch.state))


def _index_unfinished(draft: Draft, key: LaunchKey, *, is_unfinished: bool) -> None:
    keys = UNFINISHED.of(draft)
    if is_unfinished != (key in keys):
        UNFINISHED.store(draft, keys.set(key, None) if is_unfinished else keys.delete(key))


def _next_to_prune(draft: Draft, job_id: str, times: list[WallMs]) -> Launch | None:
    """Return the job's next ended launch that is past retention, or None. The latest launch is always kept.

    Among consecutive launches, the one that ended first is pruned first. Otherwise the result of a run that took hours
    would be pruned on arrival, being older than the hundreds of times that were skipped meanwhile.
    """
    too_old_ms = draft.time_ms - round(draft.settings.launches_kept_s * 1_000)
    if len(times) <= draft.settings.launches_kept and times[0] >= too_old_ms:
        return None
    first: Launch | None = None
    place = 0
    for number in range(len(times) - 1):
        launch = LAUNCHES.of(draft)[(job_id, times[number])]
        if first is not None and launch.state.has_ended and launch.finished_ms >= first.finished_ms:
            break
        if launch.state.has_ended:
            first, place = launch, number
    if first is None:
        return None
    is_kept = len(times) - place <= draft.settings.launches_kept and first.finished_ms >= too_old_ms
    return None if is_kept else first
