"""Assign an owner and standbys to every job, and tell workers which jobs they hold."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, Node, WallMs
from coordinator.common.model.cron import CronJob
from coordinator.core.control.interface import Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.planning import InlinePlanning, Planning
from coordinator.core.control.proposals import ProposalOutcome, Proposals
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import Change, NodeChanged, SettingsChanged, State
from coordinator.core.placement.planner import Planner, placement_inputs
from coordinator.features.cron.machine.tables import JOBS, JobChanged
from coordinator.features.cron.placement import JobAssignment, place_jobs

DEBOUNCE_S = 0.02
"""Seconds between a change and the recomputation of job placement, so that a burst of changes causes only one."""
ASSIGNMENTS_MAX = 1_000
"""Maximum number of jobs in one AssignJobs command, which bounds its size and the time to apply it.

Applying the command triggers another placement round for the remaining jobs.
"""
_SUBJECT = "all"


class OwnershipControl:
    """Proposes new owners and standbys when jobs, workers or settings change.

    In a new cluster it waits until all shards are assigned, so that workers that start together share the jobs.
    """

    def __init__(
        self,
        state: State,
        settings: PlacementSettings,
        tokens: Tokens,
        now: Monotonic,
        planning: Planning | None = None,
    ) -> None:
        self._state = state
        self._planning = planning or InlinePlanning(Planner(settings))
        self._round: Future[list[JobAssignment]] | None = None
        self._proposals = Proposals("jobs", tokens)
        self._due: Monotonic | None = now
        self._shards_assigned = False

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Track the state and the outcome of proposals."""
        if isinstance(event, Applied):
            is_upgraded = event.state.cluster_version != self._state.cluster_version  # Selectors depend on it.
            self._state = event.state
            if is_upgraded or any(map(_affects_placement, event.changes)):
                self._schedule(now)
        elif isinstance(event, ProposalEnded):
            ended = self._proposals.end(now, event)
            if ended is not None and ended.outcome is not ProposalOutcome.APPLIED:
                self._schedule(now)
        return self.on_advance(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Run a placement round if one is due and the previous proposal has ended."""
        state = self._state
        if self._round is not None:
            return self._finish_round(now, self._round)
        if not JOBS.of(state):
            self._due = None
            return Reaction()
        if not self._shards_assigned:
            self._shards_assigned = bool(state.shards) and state.shards.all_values(lambda shard: shard.epoch > 0)
        if self._due is None or not self._shards_assigned:
            return Reaction()
        if now < self._due:
            return Reaction((), self._due)
        if not self._proposals.is_free(now, state.index, _SUBJECT):
            return Reaction((), self._proposals.next_free(now))
        self._due = None
        self._round = self._planning.submit(place_jobs, state, tables=[JOBS.name])
        return self._finish_round(now, self._round)

    def _finish_round(self, now: Monotonic, placed: Future[list[JobAssignment]]) -> Reaction:
        """Propose the computed job assignments, if `placed` is done.

        Any change since the computation started has already scheduled another one.
        """
        if not placed.done():
            return Reaction()
        self._round = None
        assignments = [
            command_pb2.AssignJobs.Assignment(job_id=job_id, owner=owner, standbys=standbys)
            for job_id, owner, standbys in placed.result()[:ASSIGNMENTS_MAX]
        ]
        if not assignments:
            return Reaction((), self._due)
        command = command_pb2.Command(assign_jobs=command_pb2.AssignJobs(assignments=assignments))
        return Reaction(self._proposals.propose(now, self._state.index, _SUBJECT, command))

    def _schedule(self, now: Monotonic) -> None:
        self._due = earliest(self._due, Monotonic(now + DEBOUNCE_S))


def _affects_placement(change: Change) -> bool:
    if isinstance(change, JobChanged):
        return _job_inputs(change.before) != _job_inputs(change.after)
    if isinstance(change, NodeChanged):
        return _worker_inputs(change.before) != _worker_inputs(change.after)
    return isinstance(change, SettingsChanged)


def _worker_inputs(node: Node | None) -> tuple[object, ...] | None:
    return None if node is None else (placement_inputs(node), node.is_stopping)


def _job_inputs(job: CronJob | None) -> tuple[object, ...] | None:
    return None if job is None else (job.owner, job.standbys, job.spec.required_labels, job.spec.user)


class JobAssignments:
    """Tracks the jobs that each worker owns or stands by for, for its Assignment. Implements `AssignmentSection`."""

    def __init__(self, state: State) -> None:
        self._ranks: dict[str, dict[str, int]] = {}
        """Each worker's rank for its jobs, by worker id and then job id: 0 for the owner, from 1 for standbys."""
        for job in JOBS.of(state).values():
            self.update(JobChanged(None, job))

    def update(self, change: Change) -> Iterable[str]:
        """Record a job's new workers and return both the old and the new ones."""
        if not isinstance(change, JobChanged):
            return ()
        before, after = _ranks(change.before), _ranks(change.after)
        job = change.after or change.before
        if job is None or before == after:
            return ()
        for node_id in before:
            self._ranks[node_id].pop(job.id, None)
        for node_id, rank in after.items():
            self._ranks.setdefault(node_id, {})[job.id] = rank
        return {*before, *after}

    def fill(self, assignment: session_pb2.Assignment, node_id: str) -> None:
        """Add the worker's jobs, sorted by id."""
        for job_id, rank in sorted(self._ranks.get(node_id, {}).items()):
            assignment.jobs.add(job_id=job_id, rank=rank)


def _ranks(job: CronJob | None) -> dict[str, int]:
    """Return ranks by worker id: 0 for the owner, and from 1 for standbys even if there is no owner."""
    workers = () if job is None else (job.owner, *job.standbys)
    return {node_id: rank for rank, node_id in enumerate(workers) if node_id}
