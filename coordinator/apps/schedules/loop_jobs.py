"""Maintain a cron job for each task that an app declares with `@app.task(loop=...)`.

Such a job, called a loop, runs the task periodically for each user who has enabled it. The job has the task's name as
its id, and the source "app". It follows the task's definition in the catalog, and is deleted with it. A job that the
operator defines for the same task replaces it (features/cron/machine/jobs.py).
"""

from __future__ import annotations

from itertools import islice

from coordinator.api.v1 import command_pb2
from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import APP_SOURCE, CronJobSpec
from coordinator.common.schedule.parser import schedule_error
from coordinator.core.control.feature import ControlPart, LeaderContext, Subscription
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.machine.state import Change, State
from coordinator.features.cron.codec import declared_job, job_spec_to_proto
from coordinator.features.cron.config_jobs import PROPOSALS_MAX
from coordinator.features.cron.machine.tables import JobChanged, definitions
from coordinator.fleet.tasks.catalog import TASKS, CatalogChanged


class AppJobsControl:
    """Creates, updates and deletes the jobs with source "app" to match the `loop` schedules in the task catalog."""

    def __init__(self, state: State, tokens: Tokens) -> None:
        self._state = state
        self._proposals = Proposals("app-jobs", tokens)
        self._todo = _differences(state)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Track the state and the outcome of proposals."""
        if isinstance(event, Applied):
            self._state = event.state
            if any(map(_changes_definition, event.changes)):
                self._todo = _differences(event.state)
        elif isinstance(event, ProposalEnded):
            self._proposals.end(now, event)
        return self.on_advance(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Propose a command for each job that still differs from the task catalog, up to `PROPOSALS_MAX`."""
        if not self._todo:
            return Reaction()
        actions: list[Action] = []
        for job_id, spec in islice(self._todo.items(), PROPOSALS_MAX):
            actions += self._proposals.propose(now, self._state.index, f"job/{job_id}", _command(job_id, spec))
        return Reaction(tuple(actions), self._proposals.next_free(now))


def _changes_definition(change: Change) -> bool:
    """Return whether a change creates, edits or deletes the definition of a task or a job.

    Other changes to a job's row do not count, because every scheduled launch causes one.
    """
    if isinstance(change, CatalogChanged):
        return isinstance(change.after or change.before, TaskDefinition)
    if isinstance(change, JobChanged):
        return change.before is None or change.after is None or change.before.spec != change.after.spec
    return False


def _differences(state: State) -> dict[str, CronJobSpec | None]:
    """Return the job changes that the task catalog requires, by job id: the definition to apply, or None to delete."""
    jobs = definitions(state)
    present = {job.id: job.spec for job in jobs.values() if job.source == APP_SOURCE}
    operators_jobs = [job for job in jobs.values() if job.source != APP_SOURCE]
    taken = {job.id for job in operators_jobs} | {job.spec.task for job in operators_jobs if job.spec.fan_out}
    loops = [task for task in TASKS.of(state).values() if task.loop and task.name not in taken]
    # The SDK refuses an invalid schedule, but an instance can register anything.
    wanted = {task.name: declared_job(task) for task in loops if not schedule_error(task.loop)}
    return {name: wanted.get(name) for name in sorted({*wanted, *present}) if wanted.get(name) != present.get(name)}


def _command(job_id: str, spec: CronJobSpec | None) -> command_pb2.Command:
    if spec is None:
        return command_pb2.Command(delete_job=command_pb2.DeleteJob(job_id=job_id))
    return command_pb2.Command(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source=APP_SOURCE))


def _controllers(leader: LeaderContext) -> list[Subscription]:
    return [Subscription(AppJobsControl(leader.state, leader.tokens), (Applied, ProposalEnded))]


PART = ControlPart(_controllers)
